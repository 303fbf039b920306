"""Measures what nodes write to the disk, with values of 1 KiB and default settings.

make build MODE=release && benches/run disk overwrite receive    # MIB=2048 of data
MIB=20480 MINUTES=20 benches/run disk large          # leaves only a tenth of MIB free in /var/tmp for some minutes
"""

import os
import pathlib
import re
import shutil
import subprocess
import time

from harness import binary, ctl, disk_mib, run, single_node

from .figures import last_json, peers_binary, progress, table

MIB, MINUTES = int(os.environ.get("MIB", "2048")), int(os.environ.get("MINUTES", "20"))
KEYS = MIB * 1024
# The files without any garbage, with keys and headers.
STORED_MIB = MIB * 1.13


def proc(node, file, name):
    return int(re.search(rf"^{name}:\s+(\d+)", pathlib.Path(f"/proc/{node.process.pid}/{file}").read_text(), re.M)[1])


def written_mib(node):
    return proc(node, "io", "write_bytes") / 2**20


def used_mib(node):
    return round(disk_mib(node.data))


def peers(node, command, *words, keys=KEYS):
    return run(
        [peers_binary(), command, "rushkv", node.address, *words, "--keys", keys, "--value-bytes", 1024], timeout=3600
    ).stdout


def puts(node, seconds, *words, **more):
    return last_json(peers(node, "run", "put", "--seconds", seconds, *words, **more))


def overwrite(node):
    """The first pass over the data is not counted, because garbage has to build up."""
    for _ in range(2):
        before, count, most, started = written_mib(node), 0, 0, time.monotonic()
        while count < KEYS:
            count, most = count + puts(node, 5, "--clients=256")["items"], max(most, used_mib(node))
    yield "bytes written per byte of an overwrite", f"{(written_mib(node) - before) / (count / 1024):.1f}"
    yield "overwrites per second", f"{count / (time.monotonic() - started):.0f}"
    yield "most disk space per byte stored", f"{most / MIB:.1f}"


def receive(node):
    ctl("-s", node.address, "cluster", "set", "partitions=1", "--yes")
    with single_node(f"peers={node.address}", name="second") as other:
        ctl("-s", node.address, "moves", "--watch", timeout=3600)
        time.sleep(5)
        assert used_mib(other) > MIB
        yield "bytes written per byte of a received replica", f"{written_mib(other) / MIB:.1f}"


def large(node):
    samples = []
    for _ in range(MINUTES):
        samples.append(puts(node, 60))
        progress(f"{samples[-1]}, {used_mib(node)} MiB on disk")
    yield "overwrites per second", f"{sum(it['per_s'] for it in samples) / MINUTES:.0f}"
    yield "longest overwrite", f"{max(it['max_ms'] for it in samples):.0f} ms"
    yield "most memory", f"{proc(node, 'status', 'VmHWM') >> 10} MiB"
    node.kill()
    started = time.monotonic()
    node.start()
    node.await_ready(600, every=0.01)
    yield "start after a kill", f"{time.monotonic() - started:.1f} s"
    with open(node.home / "filler", "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(node.home).free - (MIB << 20) // 10)
    before, started, longest = used_mib(node), time.monotonic(), 0
    script = (
        f"seq -f 'delete bench:%09.0f' 1 2 {KEYS} | '{binary('rushkv-cli')}' -s {node.address} -batch --in-flight 256"
    )
    deleted = returned = None
    with subprocess.Popen(script, shell=True, stdout=subprocess.DEVNULL) as deletes:
        # Also wait for the garbage from before the deletes.
        while not deleted or (used_mib(node) > 0.6 * STORED_MIB and time.monotonic() < deleted + 600):
            longest = max(longest, puts(node, 5, "--rate=100", keys=1000)["max_ms"])
            deleted = deleted or (deletes.poll() is not None and time.monotonic())
            returned = returned or (deleted and used_mib(node) <= before - 0.4 * STORED_MIB and time.monotonic())
            progress(f"{used_mib(node)} MiB on disk")
    assert deletes.returncode == 0
    yield "deleting every second key", f"{deleted - started:.0f} s"
    yield "disk space before the deletes", f"{before} MiB"
    yield f"disk space {time.monotonic() - deleted:.0f} s after the deletes", f"{used_mib(node)} MiB"
    yield (
        "time after the deletes until the files have shrunk by 80 % of their size",
        f"{returned - deleted:.0f} s" if returned else "over 600 s",
    )
    yield "most memory meanwhile", f"{proc(node, 'status', 'VmHWM') >> 10} MiB"
    yield "longest put meanwhile", f"{longest:.0f} ms"


# They run in this order, because `receive` leaves a cluster of two nodes with one of them stopped.
PARTS = {part.__name__: part for part in (overwrite, large, receive)}


def main(words):
    if not words or not set(words) <= set(PARTS):
        return __doc__
    with single_node(name="first") as first:
        peers(first, "fill")
        progress(f"loaded: {used_mib(first)} MiB on disk")
        table(["measurement", "result"], (row for name in PARTS if name in words for row in PARTS[name](first)))
