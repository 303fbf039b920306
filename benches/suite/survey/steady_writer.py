"""Measures how much the deletion of a large prefix delays the puts of other keys."""

import contextlib
import dataclasses
import json
import statistics
import subprocess
import time
from collections.abc import Iterator

from harness import Failed

from ..figures import progress, table
from ..ycsb import spread
from .cluster import Cluster, Unsupported, expect
from .settings import NEIGHBOURS, ROUNDS, SAMPLE_SECONDS, scaled
from .stores import Stores

DELETED = scaled(1_000_000)
PUTS_PER_SECOND = 500
NAME = "steady-writer"
TITLE = f"Go: {PUTS_PER_SECOND} puts/s while the CLI deletes {DELETED}; without etcd, in a table of its own"


@dataclasses.dataclass
class Puts:
    p99_ms: float = 0
    succeeded: int = 0
    failed: int = 0


@dataclasses.dataclass(frozen=True)
class Round:
    quiet: Puts
    deleting: Puts
    deletion_seconds: float


def measure_and_print(stores: Stores) -> None:
    with contextlib.ExitStack() as stack:
        running = {store: stack.enter_context(create()) for store, create in stores.items() if store != "etcd"}
        for cluster in running.values():
            cluster.start_with(None)
        rounds: dict[str, list[Round]] = {store: [] for store in running}
        for number in range(1, ROUNDS + 1):
            for store in list(rounds):
                try:
                    rounds[store].append(measure_round(running[store]))
                    progress(f"{NAME}, {store}, round {number}: {rounds[store][-1]}")
                except Unsupported as reason:
                    progress(f"skipping {NAME}, {store}: {reason}")
                    del rounds[store]
    print(f"{PUTS_PER_SECOND} puts per second, without and with the deletion of {DELETED}.\n")
    head = ["store", "p99 without, ms", "p99 with, ms", "with / without", "failed puts", "deletion, s"]
    rows = [[store, *cells(taken), running[store].peak_mib] for store, taken in rounds.items()]
    table([*head, "peak of a node, MiB"], rows)


def measure_round(cluster: Cluster) -> Round:
    records = DELETED.under_fresh_prefix()
    cluster.load(records)
    cluster.settle()
    with writing(cluster) as quiet:
        time.sleep(SAMPLE_SECONDS)
    if quiet.failed:
        raise Failed(f"{quiet.failed} puts have failed without a deletion")
    with writing(cluster) as deleting:
        seconds, keys = cluster.delete(records.prefix)
    expect("deleted keys", keys, records.keys)
    cluster.check_keys(records, 0)
    cluster.settle()
    return Round(quiet, deleting, seconds)


@contextlib.contextmanager
def writing(cluster: Cluster) -> Iterator[Puts]:
    """Overwrite neighbours at a steady rate. The result is filled in at the end."""
    argv = cluster.generator_command("pace", NEIGHBOURS[0], "-workload", "put", "-interval", f"{1 / PUTS_PER_SECOND}s")
    puts = Puts()
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdin and writer.stdout
        try:
            expect("the first line of the writer", writer.stdout.readline().strip(), "started")
            yield puts
        finally:
            writer.stdin.close()
            output = writer.stdout.read()
    expect("the exit code of the writer", writer.returncode, 0)
    result = json.loads(output)
    puts.p99_ms, puts.succeeded, puts.failed = result["p99_ms"], result["operations"], result["errors"]
    if puts.failed:
        progress(f"{puts.failed} puts have failed, such as: {result['an_error']}")


def cells(rounds: list[Round]) -> list[str]:
    failed = sum(one.deleting.failed for one in rounds)
    return [
        f"{statistics.median(one.quiet.p99_ms for one in rounds):.1f}",
        f"{statistics.median(one.deleting.p99_ms for one in rounds):.1f}",
        spread([one.deleting.p99_ms / one.quiet.p99_ms for one in rounds], ".2f"),
        f"{failed} of {failed + sum(one.deleting.succeeded for one in rounds):,}",
        f"{statistics.median(one.deletion_seconds for one in rounds):.2f}",
    ]
