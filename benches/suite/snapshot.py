"""Exports a snapshot of a million accounts during transfers.
It checks the sum, and measures the memory of the nodes and the latency of the transfers.

    make build MODE=release && benches/run snapshot fjall sled    # ACCOUNTS=1000000 ROUNDS=3

Three nodes have the default memory of a small machine, 256 MiB. Sixteen threads transfer without a pause: alone, beside plain
exports, and beside exports of snapshots, in turns.
"""

import json
import os
import pathlib
import statistics
import subprocess
import time

from harness import Failed, binary, run

from . import clusters
from .figures import progress, table
from .transactions import command, generator
from .ycsb import Server, spread

ACCOUNTS, ROUNDS = int(os.environ.get("ACCOUNTS", 1_000_000)), int(os.environ.get("ROUNDS", 3))
SECONDS = 10
OPENING_BALANCE = 1000
EXPORTS = {"none": None, "plain": ["--no-snapshot"], "snapshot": []}


def total_of(export):
    records = (json.loads(line) for line in export.splitlines())
    return sum(int(record["value"]) for record in records if "key" in record)


def sample(program, server, flags):
    """Transfer for a while, and keep exporting meanwhile unless `flags` is None."""
    argv = [*command(program, server, "library", "transfer"), "-threads", "16", "-duration", f"{SECONDS}s"]
    export = [binary("rushkv-cli"), "-s", server.cluster.address, "export", "--prefix", "account/", "-"]
    exports, seconds = [], []
    # This resets the peak of their memory.
    for pid in server.cluster.pids:
        pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as transfers:
        time.sleep(0.5)
        while flags is not None and transfers.poll() is None:
            started = time.monotonic()
            exports.append(run([*export, *flags], timeout=600).stdout)
            seconds.append(time.monotonic() - started)
        result = json.load(transfers.stdout)
    # Parsing would take a core from the transfers.
    wrong = sum(total_of(export) != ACCOUNTS * OPENING_BALANCE for export in exports)
    return {
        **result,
        "export_seconds": seconds,
        "wrong": wrong,
        "peak_mib": max(server.cluster.memory_kib("VmHWM")) // 1024,
    }


def measure(program, engine):
    variables = [f"RUSHKV__STORAGE__ENGINE={engine}", "RUSHKV__MEMORY=256MiB"]
    with clusters.rushkv(3, variables) as cluster:
        server = Server(cluster, ACCOUNTS)
        run(command(program, server, "library", "load"), timeout=1800)
        samples = {name: [] for name in EXPORTS}
        for number in range(ROUNDS):
            for name, flags in EXPORTS.items():
                server.settle()
                samples[name].append(sample(program, server, flags))
                progress(f"{engine}, round {number + 1}, export {name}: {samples[name][-1]}")
    if any(result["wrong"] for result in samples["snapshot"]):
        raise Failed(f"a snapshot on {engine} has the wrong sum")
    for name, taken in samples.items():
        seconds = [each for result in taken for each in result["export_seconds"]]
        exports = (
            [f"{statistics.median(seconds):.1f}", f"{sum(result['wrong'] for result in taken)} of {len(seconds)}"]
            if seconds
            else ["", ""]
        )
        rates = spread([result["operations"] / result["seconds"] for result in taken], ".0f")
        peak_mib = max(result["peak_mib"] for result in taken)
        yield [engine, name, rates, spread([result["p99_ms"] for result in taken], ".0f"), *exports, peak_mib]


def main(words):
    if not words or not set(words) <= {"fjall", "sled"}:
        return __doc__
    with generator() as program:
        rows = [row for engine in words for row in measure(program, engine)]
    head = ["engine", "export", "transfers/s", "their p99, ms", "seconds per export", "wrong sums"]
    table([*head, "peak memory, MiB"], rows)
    return 0
