"""Runs transactions without tags on RushKV and etcd.

    make build MODE=release && ETCD=/path/to/etcd benches/run transactions [ROW...]

Three nodes have 10,000 keys, and 64 threads use the Go libraries. Rows, by default all:

    transfer            a function reads two keys, and writes both
    transfer-alone      the same, with one thread
    transfer-multi-get  the first one, with one call for both reads
    transfer-ten-keys   the first one, among ten keys
    shared-condition    put one key if a key with a low hash is unchanged
    put-two             put two keys
    put-two-ten-keys    the same, among ten keys
    put-two-one-tag     put two keys with a tag that both share
    read-ten            read ten keys at one instant
    read-two            read the same two keys at one instant
    read-two-written    the same, while they get nine writes per second

The stores take turns in a warm-up and ROUNDS (5) rounds of SAMPLE_SECONDS (8). RUSHKV_BIN is the directory with the programs. BEFORE
names that of another build to compare with. Without ETCD, etcd is left out. PARTITIONS and CORE_PERCENT are as in `ycsb`.
"""

import contextlib
import json
import pathlib
import re
import statistics
import tempfile

from harness import REPO, run

from .figures import progress, table
from .ycsb import ROUNDS, SECONDS, DataSet, Server, products, spread

ROWS = re.findall(r"^    ([a-z-]+)  ", __doc__, re.MULTILINE)
DATA = DataSet(nodes=3, records=10_000, is_large=False)


@contextlib.contextmanager
def generator(name="txn"):
    """Yield the path of the program that makes the calls."""
    with tempfile.TemporaryDirectory() as scratch:
        program = pathlib.Path(scratch, name)
        run([REPO / "clients/go/with-go", "go", "build", "-o", program], cwd=REPO / "benches/go" / name, timeout=1800)
        yield program


def command(program, server, client, workload):
    place = ["-client", client, "-addresses", server.cluster.address, "-accounts", str(server.records)]
    threads = ["-threads", "1"] if workload.endswith("-alone") else []
    return [program, *place, *threads, "-workload", workload.removesuffix("-alone")]


def sample(program, server, client, row, command=command):
    before = server.cpu_seconds()
    argv = [*command(program, server, client, row), "-duration", f"{SECONDS}s"]
    result = json.loads(run(argv, timeout=SECONDS + 60).stdout)
    server.settle()
    return {**result, "rate": result["operations"] / result["seconds"], "cpu": server.cpu_seconds() - before}


def measure(program, rows, stores, command=command):
    """Return the samples of each row and store. All rows are in each round, so that they can be compared with each other."""
    samples = {(row, name): [] for row in rows for name in stores}
    for number in range(1 + ROUNDS):
        for row, name in samples if number > 0 else [(rows[0], name) for name in stores]:
            result = sample(program, *stores[name], row, command)
            errors = f"; {result['errors']} errors, such as: {result['an_error']}" if result["errors"] else ""
            progress(f"{row}, {name}, round {number}: {result['rate']:.0f}/s{errors}")
            samples[row, name] += [result] * (number > 0)
    return samples


def ratio(ours, theirs):
    return spread([one["rate"] / other["rate"] for one, other in zip(ours, theirs)], ".2f")


def details(taken):
    done, failed = (sum(result[name] for result in taken) for name in ("operations", "errors"))
    latencies = [f"{statistics.median(result[name] for result in taken):.1f}" for name in ("p50_ms", "p99_ms")]
    cpu_us = sum(result["cpu"] for result in taken) / max(done, 1) * 1e6
    rates = spread([result["rate"] for result in taken], ".0f")
    return [rates, *latencies, f"{cpu_us:.0f}", f"{failed / (done + failed):.1%}"]


def main(wanted):
    if unknown := [row for row in wanted if row not in ROWS]:
        return f"there is no row {unknown[0]}; use {', '.join(ROWS)}"
    rows = [row for row in ROWS if row in wanted or not wanted]
    with generator() as program, contextlib.ExitStack() as stack:
        stores = {}
        for name, (start, client) in products(DATA).items():
            server = Server(stack.enter_context(start(DATA.nodes)), DATA.records)
            run(command(program, server, client, "load"))
            stores[name] = (server, client)
        samples = measure(program, rows, stores)
    report(samples, rows, stores)
    return 0


def report(samples, rows, stores):
    pairs = [("rushkv", name) for name in stores if name != "rushkv"]
    pairs += [("partitioned", "etcd")] if {"partitioned", "etcd"} <= set(stores) else []
    print("Ratios of the rates within each round: their median and range.\n")
    ratios = [[row, *(ratio(samples[row, ours], samples[row, theirs]) for ours, theirs in pairs)] for row in rows]
    table(["row", *(f"{ours} / {theirs}" for ours, theirs in pairs)], ratios)
    if {"read-two", "read-two-written"} <= set(rows):
        written, quiet = samples["read-two-written", "rushkv"], samples["read-two", "rushkv"]
        print(f"RushKV, read-two-written / read-two: {ratio(written, quiet)}\n")
    head = ["row", "store", "operations/s", "p50, ms", "p99, ms", "servers' CPU, µs", "failed"]
    table(head, [[*cell, *details(taken)] for cell, taken in samples.items()])
