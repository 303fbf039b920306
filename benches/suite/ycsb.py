"""Runs YCSB on RushKV and etcd.

    make build MODE=release && ETCD=/path/to/etcd benches/run ycsb [ROW...]

For the rows that need root, start the command with `sudo env PATH="$PATH"`.

Rows, by default all:

    A B C F D E     three nodes with 100,000 records; zipfian keys, or the latest ones in D
    latency         A at half of etcd's rate, with each latency counted from the scheduled time
    2ms-C 2ms-A     C and A with a round trip of 2 ms between the nodes; needs root
    large-C large-A three nodes with 3 million records and 1 GiB each, including the page cache; uniform keys; needs root
    uncached        C on one such node, with 64 calls in flight; needs root

The clients take turns in a warm-up and ROUNDS (5) rounds of SAMPLE_SECONDS (8). RUSHKV_BIN is the directory with the programs. BEFORE
names that of another build to compare with. Without ETCD, etcd is left out. CHART names a file for a chart.

PARTITIONS adds a cluster with that many partitions. CORE_PERCENT limits each server to a share of a core, as if it had a slow machine
of its own; this needs root.

The large data sets are loaded once, and stay in DATA (/var/tmp/rushkv-ycsb). They take about 13 GB for each server program.
LARGE_RECORDS changes their size.
"""

import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable

from harness import REPO, Failed, run

from . import clusters
from .distant_site import DistantSite
from .figures import progress, table

ROUNDS, SECONDS = int(os.environ.get("ROUNDS", 5)), float(os.environ.get("SAMPLE_SECONDS", 8))
DATA = pathlib.Path(os.environ.get("DATA", "/var/tmp/rushkv-ycsb"))
MEMORY_BYTES = 1 << 30
# By default, etcd stops at 2 GiB, and keeps all old revisions.
ETCD_VARIABLES = [
    f"ETCD_QUOTA_BACKEND_BYTES={16 << 30}",
    "ETCD_AUTO_COMPACTION_MODE=periodic",
    "ETCD_AUTO_COMPACTION_RETENTION=1m",
]
# At a start, etcd reads the entries after its last snapshot into memory. With the batches of the load, they would not fit.
ETCD_LOAD_VARIABLES = ["ETCD_SNAPSHOT_COUNT=100"]
# Servers count as idle below this share of a core. They get this long to finish the work that a sample has left.
IDLE_SHARE, SETTLE_SECONDS_MAX = 0.1, 15


@dataclasses.dataclass(frozen=True)
class DataSet:
    nodes: int
    records: int
    is_large: bool
    round_trip_ms: int = 0


@dataclasses.dataclass(frozen=True)
class Row:
    data: DataSet
    workload: str
    threads: int = 256
    is_paced: bool = False


SMALL = DataSet(3, 100_000, False)
DISTANT = dataclasses.replace(SMALL, round_trip_ms=2)
LARGE = DataSet(3, int(os.environ.get("LARGE_RECORDS", 3_000_000)), True)
# D and E come last, because they add records.
ROWS = {
    **{letter: Row(SMALL, letter) for letter in "ABCF"},
    "latency": Row(SMALL, "A", is_paced=True),
    **{letter: Row(SMALL, letter) for letter in "DE"},
    "2ms-C": Row(DISTANT, "C"),
    "2ms-A": Row(DISTANT, "A"),
    "large-C": Row(LARGE, "C"),
    "large-A": Row(LARGE, "A"),
    "uncached": Row(dataclasses.replace(LARGE, nodes=1), "C", threads=64),
}
# For readers of the chart who don't know the letters.
TITLES = {
    "A": "A: 50 % updates",
    "B": "B: 5 % updates",
    "C": "C: only reads",
    "D": "D: latest keys",
    "E": "E: short scans",
    "F": "F: read, update",
}


@dataclasses.dataclass
class Server:
    """A running cluster."""

    cluster: clusters.Servers
    records: int

    def cpu_seconds(self):
        total = 0
        for pid in self.cluster.pids:
            state, *fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            if state == "Z":
                raise Failed(f"a server of {self.cluster.address} has exited, which voids the run")
            total += int(fields[10]) + int(fields[11])
        return total / os.sysconf("SC_CLK_TCK")

    def settle(self):
        """Wait for flushes and compactions, so that they count for this store, and don't slow down the next one."""
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(0.5)
            if self.cpu_seconds() - before < IDLE_SHARE * 0.5:
                return


def products(data, is_loading=False):
    """Return the function that starts a cluster and the client that loads it, for each server program."""
    found = {"rushkv": (clusters.rushkv, "library")}
    if before := os.environ.get("BEFORE"):
        found["before"] = (functools.partial(clusters.rushkv, build=pathlib.Path(before).resolve()), "library")
    if partitions := os.environ.get("PARTITIONS"):
        variables = [f"RUSHKV__CLUSTER__PARTITIONS={partitions}"]
        found["partitioned"] = (functools.partial(clusters.rushkv, variables=variables), "library")
    if data.nodes > 1 and clusters.program_from("ETCD"):
        # Without a limit of its own, Go collects garbage too late, and the kernel kills the process.
        variables = [*ETCD_VARIABLES, *(["GOMEMLIMIT=768MiB"] if data.is_large else [])]
        variables += ETCD_LOAD_VARIABLES if is_loading else []
        found["etcd"] = (functools.partial(clusters.etcd, variables=variables), "etcd")
    if percent := os.environ.get("CORE_PERCENT"):
        return {name: (limited(start, int(percent)), client) for name, (start, client) in found.items()}
    return found


def limited(start: Callable, core_percent: int) -> Callable:
    def start_limited(nodes: int, site: clusters.Site = clusters.LOOPBACK) -> contextlib.AbstractContextManager:
        return clusters.with_limited_cpu(functools.partial(start, nodes, site=site), core_percent, fills=False)

    return start_limited


@contextlib.contextmanager
def loaded(program, name, data):
    """Start a cluster with all records."""
    start, client = products(data)[name]

    def load(cluster):
        progress(f"loading {data.records} records into {name}")
        run(
            [program, "-load", "-client", client, "-addresses", cluster.address, "-records", data.records], timeout=7200
        )
        Server(cluster, data.records).settle()

    directory = DATA / f"{name}-{data.nodes}-{data.records}"
    if data.is_large and not (directory / "loaded").exists():
        shutil.rmtree(directory, ignore_errors=True)
        start_for_load, _ = products(data, is_loading=True)[name]
        with start_for_load(data.nodes, site=clusters.KeptSite(directory)) as cluster:
            load(cluster)
        (directory / "loaded").touch()
    with contextlib.ExitStack() as stack:
        site = clusters.Site()
        if data.is_large:
            site = clusters.KeptSite(directory, MEMORY_BYTES)
        elif data.round_trip_ms:
            site = stack.enter_context(DistantSite(data.round_trip_ms, data.nodes))
        cluster = stack.enter_context(start(data.nodes, site=site))
        if not data.is_large:
            load(cluster)
        yield Server(cluster, data.records)


def sample(program, row, server, client, rate=0):
    argv = [
        program,
        "-client",
        client,
        "-addresses",
        server.cluster.address,
        "-workload",
        row.workload,
        "-records",
        server.records,
    ]
    argv += ["-threads", row.threads, f"-uniform={row.data.is_large}", "-duration", f"{SECONDS}s", "-rate", rate]
    before = server.cpu_seconds()
    result = json.loads(run(argv, timeout=SECONDS + 600).stdout.splitlines()[-1])
    server.settle()
    server.records += result["inserts"]
    return {**result, "rate": result["operations"] / result["seconds"], "server_seconds": server.cpu_seconds() - before}


def measure(program, name, servers):
    """Return the samples of one row, by their column."""
    row = ROWS[name]
    columns = {
        "library": ("rushkv", "library"),
        "generated": ("rushkv", "generated"),
        "partitioned": ("partitioned", "library"),
        "before": ("before", "library"),
        "before, generated": ("before", "generated"),
        "etcd": ("etcd", "etcd"),
    }
    columns = {column: (servers[server], client) for column, (server, client) in columns.items() if server in servers}
    rate = 0
    if row.is_paced:
        rate = statistics.median(sample(program, row, *columns["etcd"])["rate"] for _ in range(3)) / 2
    samples = {column: [] for column in columns}
    for number in range(1 + ROUNDS):
        turn = f"round {number}" if number > 0 else "warm-up"
        for column, (server, client) in columns.items():
            result = sample(program, row, server, client, rate)
            errors = f"; {result['errors']} errors, such as: {result['an_error']}" if result["errors"] else ""
            progress(f"{name}, {column}, {turn}: {result['rate']:.0f}/s{errors}")
            if number > 0:
                samples[column].append(result)
    return samples


def is_valid(column, result):
    """An error voids a sample. The older build counts with the operations that succeed, so that its faults can be fixed."""
    return result["operations"] > 0 and (result["errors"] == 0 or column.startswith("before"))


def spread(values, form):
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})" if values else "void"


def ratios(name, samples, ours, theirs):
    """Return the ratio in each round: of the p99 in a paced row, and otherwise of the rate."""
    figure = "p99_ms" if ROWS[name].is_paced else "rate"
    rounds = zip(samples.get(ours, []), samples.get(theirs, []))
    return [one[figure] / other[figure] for one, other in rounds if is_valid(ours, one) and is_valid(theirs, other)]


def print_ratios(results):
    pairs = [("library", "etcd"), ("generated", "etcd"), ("library", "before"), ("generated", "before, generated")]
    pairs += [("library", "partitioned"), ("partitioned", "etcd")]
    pairs = [pair for pair in pairs if any(set(pair) <= set(samples) for samples in results.values())]

    def cell(name, samples, pair):
        return spread(ratios(name, samples, *pair), ".2f") if pair[1] in samples else ""

    rows = [[name, *(cell(name, samples, pair) for pair in pairs)] for name, samples in results.items()]
    print("Ratios within each round: their median and range.\n")
    table(["row", *(f"{ours} / {theirs}" for ours, theirs in pairs)], rows)


def print_details(results):
    rows = []
    for name, samples in results.items():
        for column, taken in samples.items():
            valid = [result for result in taken if is_valid(column, result)]

            def median(figure, form):
                return f"{statistics.median(map(figure, valid)):{form}}" if valid else ""

            rows.append(
                [
                    name,
                    column,
                    spread([it["rate"] / 1000 for it in valid], ".1f"),
                    median(lambda it: it["p50_ms"], ".1f"),
                    median(lambda it: it["p99_ms"], ".1f"),
                    median(lambda it: it["server_seconds"] / it["operations"] * 1e6, ".0f"),
                    median(lambda it: it["cpu_seconds"] / it["operations"] * 1e6, ".0f"),
                    sum(it["missing"] for it in taken),
                    sum(it["errors"] for it in taken),
                ]
            )
    head = ["row", "client", "thousand operations/s", "p50, ms", "p99, ms", "servers' CPU, µs", "generator's CPU, µs"]
    table([*head, "missing keys", "errors"], rows)


def draw(results, path):
    """Draw a bar for the rate of each client in each row. The rows have scales of their own."""
    colours = {"library": "#2a6fdb", "generated": "#8fb4ee", "etcd": "#999999"}
    labels = {"library": "RushKV, Go library", "generated": "RushKV, generated client", "etcd": clusters.etcd_name()}
    shapes, y = [], 40
    for x, (column, colour) in zip((110, 290, 510), colours.items()):
        shapes.append(
            f'<rect x="{x}" y="10" width="12" height="12" fill="{colour}"/><text x="{x + 18}" y="21">{labels[column]}</text>'
        )
    for name, samples in sorted(results.items()):
        valid = {column: [it["rate"] for it in samples.get(column, []) if is_valid(column, it)] for column in colours}
        rates = {column: statistics.median(values) for column, values in valid.items() if values}
        if ROWS[name].is_paced or "etcd" not in rates:
            continue
        shapes.append(f'<text x="4" y="{y + 26}">{TITLES.get(name, name)}</text>')
        for column, rate in rates.items():
            width = 500 * rate / max(rates.values())
            shapes.append(f'<rect x="110" y="{y}" width="{width:.0f}" height="13" fill="{colours[column]}"/>')
            shapes.append(f'<text x="{116 + width:.0f}" y="{y + 11}">{rate / 1000:.1f} k/s</text>')
            y += 15
        y += 10
    shapes.append(
        f'<text x="110" y="{y + 10}" fill="#666666">Median operations per second. Each workload has its own scale.</text>'
    )
    y += 20
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="720" height="{y}" font-family="sans-serif" font-size="13">'
    pathlib.Path(path).write_text(
        "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *shapes, "</svg>\n"]), encoding="utf-8"
    )


def main(wanted):
    if unknown := [name for name in wanted if name not in ROWS]:
        return f"there is no row {unknown[0]}; use {', '.join(ROWS)}"
    names = [name for name in ROWS if name in wanted or not wanted]
    if not clusters.program_from("ETCD"):
        names = [name for name in names if not ROWS[name].is_paced]
    results = {}
    with tempfile.TemporaryDirectory() as scratch:
        program = pathlib.Path(scratch, "sample")
        run([REPO / "clients/go/with-go", "go", "build", "-o", program], cwd=REPO / "benches/go/ycsb", timeout=1800)
        for data in dict.fromkeys(ROWS[name].data for name in names):
            with contextlib.ExitStack() as stack:
                servers = {name: stack.enter_context(loaded(program, name, data)) for name in products(data)}
                results |= {name: measure(program, name, servers) for name in names if ROWS[name].data == data}
    print_ratios(results)
    print_details(results)
    if chart := os.environ.get("CHART"):
        draw(results, chart)
    is_complete = all(
        is_valid(column, it) for samples in results.values() for column, taken in samples.items() for it in taken
    )
    return 0 if is_complete else "some samples had errors, and were left out"
