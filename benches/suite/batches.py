"""Counts what three nodes do for each batch of puts: messages, fsyncs, system calls, wake-ups and bytes.

    make build MODE=release && sudo env PATH="$PATH" benches/run batches [THREADS...]

The threads, by default 1, 64 and 256, put values of 1,000 bytes with the Go library. Each count is the sum of all nodes during
SAMPLE_SECONDS (8), after a warm-up of the same length, and includes their background work. Needs `perf`, and the permission to
trace the kernel.
"""

import collections
import json
import pathlib
import re

from harness import Cluster, run

from .figures import table
from .transactions import generator
from .ycsb import SECONDS

# The title of each count, and its metric or its event in `perf`.
METRICS = {
    "puts": "rushkv_raft_proposals_per_message_sum",
    "messages, each with a response": "rushkv_transport_sent_messages_total",
    "bytes of messages": "rushkv_transport_sent_bytes_total",
    "bytes of the log": "rushkv_wal_written_bytes_total",
    "fsyncs of the log": "rushkv_wal_fsync_duration_seconds_count",
}
EVENTS = {
    "system calls": "raw_syscalls:sys_enter",
    "context switches": "context-switches",
    "page faults": "page-faults",
}
BATCHES = "rushkv_raft_proposals_per_message_count"


def metrics(cluster: Cluster) -> collections.Counter[str]:
    """Return the sum of each metric over its labels and the nodes."""
    sums: collections.Counter[str] = collections.Counter()
    for node in cluster.nodes:
        for name, value in re.findall(r"^(\w+)(?:{.*})? (\d+)$", node.get("/metrics")[1], re.MULTILINE):
            sums[name] += int(value)
    return sums


def count(program: pathlib.Path, cluster: Cluster, threads: str) -> list[float]:
    """Return the counts of one sample, for each batch."""
    load = [program, "-addresses", cluster.servers, "-threads", threads, "-duration", f"{SECONDS}s"]
    run(load, timeout=SECONDS + 60)
    pids = ",".join(str(node.process.pid) for node in cluster.nodes)
    before = metrics(cluster)
    argv = ["perf", "stat", "--json-output", "-e", ",".join(EVENTS.values()), "-p", pids, "--", *load]
    lines = run(argv, timeout=SECONDS + 60).stderr.splitlines()
    grown = metrics(cluster) - before
    events = {it["event"]: float(it["counter-value"]) for it in (json.loads(line) for line in lines if line[:1] == "{")}
    totals = [*(grown[name] for name in METRICS.values()), *(events[name] for name in EVENTS.values())]
    return [total / grown[BATCHES] for total in totals]


def main(wanted: tuple[str, ...]) -> str | int | None:
    if not all(word.isdigit() and int(word) > 0 for word in wanted):
        return __doc__
    wanted = wanted or ("1", "64", "256")
    with generator("writes") as program, Cluster(3) as cluster:
        columns = [count(program, cluster, threads) for threads in wanted]
    rows = zip([*METRICS, *EVENTS], *columns, strict=True)
    head = ["for each batch", *(f"threads: {threads}" for threads in wanted)]
    table(head, [[title, *(f"{it:,.{int(it < 100)}f}" for it in counts)] for title, *counts in rows])
    return 0
