"""Compares the gateway for etcd's API with etcd, both on three nodes and with clientv3.

    make build etcd MODE=release && ETCD=/path/to/etcd benches/run etcd-gateway [PART...]

Parts, by default all:

    rates     puts and gets of 64 threads on 100,000 keys of 1,000 bytes, ranges with limit 1 over half of them, a list in pages
              of 500, and the deletion of all keys
    three     the share of each of three gateways that all write
    memory    20 namespaces with a gateway each, beside 20 clusters of etcd; each has 1,000 keys
    disk      the size of a node's directory during MINUTES (20) of puts, while compaction keeps 30 seconds

The stores take turns in a warm-up and ROUNDS (5) rounds of SAMPLE_SECONDS (8). RUSHKV_ETCD names another gateway than that of `make etcd`.
OPERATIONS (put get first list delete) selects the rates.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import statistics
import tempfile

from harness import REPO, Cluster, EtcdGateway, Failed, disk_mib, run

from . import clusters
from .figures import last_json, progress, table, thousands
from .ycsb import ROUNDS, SECONDS, Server, spread

KEYS = 100_000
NAMESPACES = 20
MINUTES = int(os.environ.get("MINUTES", 20))
OPERATIONS = os.environ.get("OPERATIONS", "put get first list delete").split()
QUOTA_BYTES = 16 << 30


def sample(program, address, operation, *flags, seconds=SECONDS):
    argv = [program, "-addresses", address, "-operation", operation, "-duration", f"{seconds}s", *flags]
    result = last_json(run(argv, timeout=seconds + 900).stdout)
    return {**result, "rate": result["operations"] / result["seconds"]}


def start_gateway(stack, address, namespace, *flags):
    return stack.enter_context(EtcdGateway(address, namespace, f"--quota-backend-bytes={QUOTA_BYTES}", *flags))


def start_etcd(stack):
    if not clusters.program_from("ETCD"):
        raise Failed("set ETCD to the program of etcd 3.7")
    return stack.enter_context(clusters.etcd(3, [f"ETCD_QUOTA_BACKEND_BYTES={QUOTA_BYTES}"]))


def rates(program, stack):
    etcd, nodes = start_etcd(stack), stack.enter_context(clusters.rushkv(3))
    gateway = start_gateway(stack, nodes.address, "bench")
    stores = {gateway.address: Server(nodes, KEYS), etcd.address: Server(etcd, KEYS)}

    def take_turns(operation):
        results = []
        for address, server in stores.items():
            results.append(sample(program, address, operation, "-keys", KEYS))
            server.settle()
        progress(f"{operation}: {' and '.join(thousands(result['rate']) for result in results)}")
        return [result["rate"] for result in results]

    def row(name, rounds):
        ours, theirs = zip(*rounds)
        medians = [thousands(statistics.median(ours)), thousands(statistics.median(theirs))]
        return [name, *medians, spread([one / other for one, other in rounds], ".2f")]

    def measure(name):
        if name != "delete":
            return [take_turns(name) for _ in range(1 + ROUNDS)][1:]
        return [(take_turns("delete"), take_turns("fill"))[0] for _ in range(ROUNDS)]

    take_turns("fill")
    table(["keys per second", "gateway", "etcd", "ratio"], [row(name, measure(name)) for name in OPERATIONS])


def three(program, stack):
    nodes = stack.enter_context(clusters.rushkv(3))
    gateways = [start_gateway(stack, nodes.address, "bench") for _ in range(3)]
    sample(program, gateways[0].address, "fill", "-keys", KEYS)

    def write(gateway):
        return sample(program, gateway.address, "put", "-keys", KEYS, "-threads", 21, seconds=ROUNDS * SECONDS)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        results = list(pool.map(write, gateways))
    rows = [[at + 1, thousands(one["rate"]), f"{one['longest_seconds'] * 1000:.0f}"] for at, one in enumerate(results)]
    table(["gateway, with 21 threads", "puts per second", "slowest put, ms"], rows)


def proportional_mib(pids):
    """Count the pages of a program once, however many processes run it."""
    lines = [line for pid in pids for line in pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) // 1024


def memory(program, stack):
    nodes = stack.enter_context(clusters.rushkv(3))
    gateways = [start_gateway(stack, nodes.address, f"bench{number}") for number in range(NAMESPACES)]
    etcds = [start_etcd(stack) for _ in range(NAMESPACES)]
    for server in gateways + etcds:
        sample(program, server.address, "fill", "-keys", 1000)
        sample(program, server.address, "list")
    groups = {
        "3 nodes": nodes.pids,
        f"{NAMESPACES} gateways": [gateway.process.pid for gateway in gateways],
        f"{3 * NAMESPACES} members of etcd": [pid for etcd in etcds for pid in etcd.pids],
    }
    table(["processes", "memory (PSS), MiB"], [[name, proportional_mib(pids)] for name, pids in groups.items()])


def disk(program, stack):
    cluster = stack.enter_context(Cluster(3))
    gateway = start_gateway(stack, cluster.servers, "bench", "--auto-compaction-retention=30s")
    sample(program, gateway.address, "fill", "-keys", 10_000)
    rows, puts = [], 0
    for minute in range(1, MINUTES + 1):
        puts += sample(program, gateway.address, "put", "-keys", 10_000, "-pause", "50ms", seconds=60)["operations"]
        rows.append([minute, puts, f"{disk_mib(cluster.nodes[0].data):.0f}"])
        progress(" ".join(map(str, rows[-1])))
    table(["minute", "puts so far", "directory of a node, MiB"], rows)


PARTS = {part.__name__: part for part in (rates, three, memory, disk)}


def main(wanted):
    if not set(wanted) <= set(PARTS):
        return __doc__
    with tempfile.TemporaryDirectory() as scratch:
        program = pathlib.Path(scratch, "sample")
        source = REPO / "benches/go/gateway"
        run([REPO / "clients/go/with-go", "go", "build", "-o", program], cwd=source, timeout=1800)
        for name in wanted or PARTS:
            with contextlib.ExitStack() as stack:
                PARTS[name](program, stack)
    return 0
