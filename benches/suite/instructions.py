"""Counts the instructions that builds need for a put and for a get. The machine's load only affects the size of batches.

Two nodes run under valgrind, with one partition and one replica. So replication does not hide the cost of the way to the leader.
Builds that support quotas have ten of them, and the keys are below one.
"""

import collections
import contextlib
import json
import pathlib
import re
import statistics

from harness import run

from . import clusters
from .figures import last_json, peers_binary, progress, table
from .runner import ROUNDS, SECONDS

VARIABLES = ["RUSHKV__CLUSTER__PARTITIONS=1", "RUSHKV__CLUSTER__REPLICAS=1"]
KEYS = ["--keys", "10000"]
PREFIX = "bench:"
OUTPUT = "callgrind.out"


class CountedSite(clusters.Site):
    start_seconds_max = 300

    @contextlib.contextmanager
    def home(self, number):
        with super().home(number) as (directory, _):
            yield (
                directory,
                [
                    "valgrind",
                    "--tool=callgrind",
                    "--trace-children=yes",
                    "--fair-sched=yes",
                    f"--callgrind-out-file={OUTPUT}",
                ],
            )


def take_count(pid):
    """Returns the number of instructions since the last call."""
    run(["vgdb", f"--pid={pid}", "dump"])
    (dump,) = pathlib.Path(f"/proc/{pid}/cwd").glob(f"{OUTPUT}.*")
    count = int(re.search(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[1])
    dump.unlink()
    return count


def set_quotas(build, address):
    ctl = [build / "rushkvctl", "-s", address, "--timeout=30s"]
    if run([*ctl, "quota", "--help"], ok=None).returncode == 0:
        for prefix in [PREFIX, *(f"team{number}/" for number in range(9))]:
            run([*ctl, "quota", "set", prefix, "1TiB"])


def measure(build):
    """Yields each workload, and the instructions of both nodes for one of its calls."""
    with clusters.rushkv(2, VARIABLES, build, CountedSite()) as cluster:
        leader, other = cluster.address.split(",")
        (partition,) = json.loads(run([build / "rushkvctl", "-s", leader, "partition", "list", "-o", "json"]).stdout)
        if partition["leader"] != "node1":
            leader, other = other, leader
        set_quotas(build, leader)
        run([peers_binary(), "fill", "rushkv", leader, *KEYS], timeout=300)
        for work in ("get", "put"):
            for way, client, address in [
                ("library", "rushkv", leader),
                ("direct", "stock", leader),
                ("forwarded", "stock", other),
            ]:
                # The first run opens connections, fills caches, and lets valgrind translate the code.
                for _ in range(2):
                    result = last_json(
                        run([peers_binary(), "run", client, address, work, "--seconds", SECONDS, *KEYS]).stdout
                    )
                    count = sum(map(take_count, cluster.pids))
                yield f"{work}, {way}", count / result["calls"]


def compare(before, after):
    builds = [pathlib.Path(build).resolve() for build in (before, after)]
    samples = collections.defaultdict(lambda: collections.defaultdict(list))
    for _ in range(ROUNDS):
        for build in builds:
            for workload, count in measure(build):
                progress(f"  {workload}; {build}: {count:.0f}")
                samples[workload][build].append(count)
    rows = []
    for workload, counts in samples.items():
        old, new = (statistics.median(counts[build]) for build in builds)
        rows.append([workload, f"{old:,.0f}", f"{new:,.0f}", f"{new / old:.3f}"])
    table(["instructions", "before", "after", "ratio"], rows)
