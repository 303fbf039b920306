"""Runs durable writes of single keys on RushKV, NATS JetStream and etcd.

    make build MODE=release && NATS=/path/to/nats-server ETCD=/path/to/etcd benches/run writes [ROW...]

Three nodes have 10,000 keys with values of 1,000 bytes. The number in a row is that of the threads, which use the Go libraries.
NATS has `sync_interval: always`, and its client is connected to the leader. Rows, by default all:

    put-1 put-64 put-256     put a random key
    swap-1 swap-64 swap-256  replace the thread's own key, if it is unchanged

Without NATS, NATS is left out. The other variables are those of `transactions`.
"""

import contextlib
import pathlib

from harness import run

from . import clusters
from .transactions import DATA, generator, measure, report
from .ycsb import Server, products

ROWS = [f"{workload}-{threads}" for workload in ("put", "swap") for threads in (1, 64, 256)]


def command(program: pathlib.Path, server: Server, client: str, row: str) -> list[object]:
    workload, threads = row.split("-")
    place = ["-client", client, "-addresses", server.cluster.address, "-keys", server.records]
    return [program, *place, "-workload", workload, "-threads", threads]


def main(wanted: tuple[str, ...]) -> str | int:
    if unknown := [row for row in wanted if row not in ROWS]:
        return f"there is no row {unknown[0]}; use {', '.join(ROWS)}"
    rows = [row for row in ROWS if row in wanted or not wanted]
    starts = products(DATA) | ({"nats": (clusters.nats, "nats")} if clusters.program_from("NATS") else {})
    with generator("writes") as program, contextlib.ExitStack() as stack:
        stores = {}
        for name, (start, client) in starts.items():
            server = Server(stack.enter_context(start(DATA.nodes)), DATA.records)
            run(command(program, server, client, "load-64"), timeout=600)
            stores[name] = (server, client)
        samples = measure(program, rows, stores, command)
    report(samples, rows, stores)
    return 0
