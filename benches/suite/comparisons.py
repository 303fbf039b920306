"""The comparisons of `benches/run compare`, as data: which workloads run on which servers, and which tables show them.

To add one, write a function that returns a `Comparison`, and name it in `PARTS` in compare.py.
"""

import dataclasses
import os
import pathlib
import typing
from functools import partial

from harness import Failed

from . import clusters, tables, watchers
from .figures import VALUE_BYTES
from .runner import Case, Comparison, Workload


@dataclasses.dataclass(frozen=True)
class Variant:
    """A column of the tables: a server, and the client that it is measured with. See `Case` for the fields."""

    name: str
    server: typing.Callable
    client: str


def each_on_each(workloads, variants):
    """Returns the cases that run each workload on each variant. `workloads` maps the names of rows to workloads."""
    return [
        Case(row, variant.name, variant.server, variant.client, workload)
        for row, workload in workloads.items()
        for variant in variants
    ]


def calls(kind, clients, value_bytes=128):
    return Workload(f"run {kind} --clients {clients}", value_bytes)


def etcd_if_given(nodes):
    if not clusters.program_from("ETCD"):
        return []
    return [Variant(clusters.etcd_name(), partial(clusters.etcd, nodes), "etcd")]


PUTS_AND_GETS = {"puts, 64 clients": calls("put", 64), "gets, 64 clients": calls("get", 64)}


# RushKV beside other servers

# The stock client is generated from the .proto files and sends separate calls, as clients in any other language do. It
# distributes its connections over the nodes.
CLIENT_NAMES = {"stock": "stock client", "original": "original API", "rushkv": "Rust client"}
ALL_CLIENTS = {*CLIENT_NAMES, "etcd", "redis", "echo"}

# Each row has its workload, and the clients that support it. Large values come last, because they replace the data.
ALL_WORKLOADS = {
    "puts, 1 client": (calls("put", 1), ALL_CLIENTS),
    "puts, 64 clients": (calls("put", 64), ALL_CLIENTS),
    "puts, 256 clients": (calls("put", 256), ALL_CLIENTS),
    "gets, 1 client": (calls("get", 1), ALL_CLIENTS),
    "gets, 64 clients": (calls("get", 64), ALL_CLIENTS),
    "gets, 256 clients": (calls("get", 256), ALL_CLIENTS),
    "80 % gets, zipfian, 64 clients": (calls("mixed", 64), ALL_CLIENTS - {"original", "echo"}),
    "batches of 128 puts, 64 clients": (calls("batch", 64), ALL_CLIENTS - {"original"}),
    "SETs, 16 in flight, 64 clients": (calls("pipeline", 64), {"redis"}),
    "scans of 100 records, 16 clients": (calls("scan", 16), {"rushkv", "etcd"}),
    "puts, 4 KiB, 64 clients": (calls("put", 64, value_bytes=4096), ALL_CLIENTS),
    "gets, 4 KiB, 64 clients": (calls("get", 64, value_bytes=4096), ALL_CLIENTS),
}

# The rows of `benches/run compare ratios` for each number of nodes, and their clients.
SUMMARY = {
    1: {"puts, 64 clients": {"stock", "etcd"}},
    3: {
        "puts, 1 client": {"stock", "etcd"},
        "puts, 256 clients": {"stock", "rushkv", "etcd"},
        "gets, 256 clients": {"stock", "rushkv", "etcd"},
        "batches of 128 puts, 64 clients": {"rushkv", "etcd"},
        "puts, 4 KiB, 64 clients": {"stock", "rushkv", "etcd"},
    },
}


def all_variants(nodes):
    engines = os.environ.get("ENGINES", "fjall").split(",")
    servers = {engine: partial(clusters.rushkv, nodes, [f"RUSHKV__STORAGE__ENGINE={engine}"]) for engine in engines}
    variants = [
        Variant(f"{name}, {client_name}", server, client)
        for name, server in servers.items()
        for client, client_name in CLIENT_NAMES.items()
    ]
    variants += etcd_if_given(nodes)
    if nodes == 1:
        if clusters.program_from("REDIS"):
            variants.append(Variant("Redis", clusters.redis, "redis"))
        variants.append(Variant("tonic echo", clusters.echo, "echo"))
    return variants


def beside_other_servers(nodes, clients_by_row, shown):
    variants = all_variants(nodes)
    cases = [
        Case(row, variant.name, variant.server, variant.client, workload)
        for row, (workload, _) in ALL_WORKLOADS.items()
        for variant in variants
        if variant.client in clients_by_row.get(row, ())
    ]
    return Comparison(f"{nodes} node(s)", cases, shown, baseline=clusters.etcd_name())


def all_workloads(nodes):
    clients_by_row = {row: clients for row, (_, clients) in ALL_WORKLOADS.items()}
    shown = [tables.RATE, tables.RELATIVE_RATE, tables.TAIL_LATENCY, tables.COST, tables.MEMORY]
    return beside_other_servers(nodes, clients_by_row, shown)


def summary(nodes):
    shown = [tables.RATE, tables.RELATIVE_RATE, tables.LATENCY, tables.RELATIVE_LATENCY]
    return beside_other_servers(nodes, SUMMARY[nodes], shown)


# Scaling out

SIZES = os.environ.get("NODES", "3,6")
CORE_PERCENT = int(os.environ.get("CORE_PERCENT", "20"))
CLIENTS_PER_NODE = 256


def scale():
    """Each server gets only a share of a core, so that it is the bottleneck, as on a machine of its own."""
    sizes = [int(nodes) for nodes in SIZES.split(",")]
    products = [("RushKV", clusters.rushkv, "stock")]
    if before := os.environ.get("BEFORE"):
        products.append(("before", partial(clusters.rushkv, build=pathlib.Path(before).resolve()), "stock"))
    if clusters.program_from("ETCD"):
        products.append((clusters.etcd_name(), clusters.etcd, "etcd"))
    cases = []
    for name, start, client in products:
        for nodes in sizes:
            server = partial(clusters.with_limited_cpu, partial(start, nodes), CORE_PERCENT)
            options = f"--clients {CLIENTS_PER_NODE * nodes} --connections {nodes}"
            workloads = {"puts": Workload(f"run put {options}"), "linearizable gets": Workload(f"run get {options}")}
            cases += each_on_each(workloads, [Variant(f"{name}, {nodes} nodes", server, client)])
    title = f"Scaling out, with {CORE_PERCENT} % of a core for each server"
    return Comparison(title, cases, [tables.RATE, tables.RELATIVE_RATE], baseline=cases[0].column)


# Builds and settings


def builds(nodes, workloads, descriptions):
    """`workloads` is WORK:CLIENTS[,WORK:CLIENTS ...], and each description is NAME=DIR[,VARIABLE=VALUE ...]."""
    rows = {}
    for workload in workloads.split(","):
        kind, _, clients = workload.partition(":")
        if not clients.isdigit():
            raise Failed(f"{workload} does not match WORK:CLIENTS")
        rows[f"{kind}, {clients} clients"] = calls(kind, clients, VALUE_BYTES)
    variants = [build_variant(nodes, description) for description in descriptions]
    if len({variant.name for variant in variants}) < len(variants):
        raise Failed("two builds have the same name")
    shown = [tables.RATE, tables.RELATIVE_RATE, tables.LATENCY, tables.CPU_TIME, tables.RELATIVE_CPU_TIME]
    return Comparison(f"Builds, {nodes} node(s)", each_on_each(rows, variants), shown, baseline=variants[0].name)


def build_variant(nodes, description):
    name, _, rest = description.partition("=")
    directory, *variables = rest.split(",")
    if not directory or not all("=" in variable for variable in variables):
        raise Failed(f"{description} does not match NAME=DIR[,VARIABLE=VALUE ...]")
    server = partial(clusters.rushkv, nodes, variables, build_directory(directory))
    return Variant(name, server, os.environ.get("CLIENT", "rushkv"))


def build_directory(path):
    directory = pathlib.Path(path).resolve()
    for program in ("rushkv", "rushkvctl"):
        if not (directory / program).is_file():
            raise Failed(f"{directory} does not contain {program}")
    return directory


# Features


def tls():
    cases = []
    for kind, client in {"pipelined": "rushkv", "unary": "stock"}.items():
        workloads = {f"{kind} {row}": workload for row, workload in PUTS_AND_GETS.items()}
        variants = [
            Variant("without TLS", clusters.open_node, client),
            Variant("with TLS and a token", clusters.secured_node, client),
        ]
        cases += each_on_each(workloads, variants)
    shown = [tables.CPU_TIME, tables.RELATIVE_CPU_TIME]
    return Comparison("TLS and tokens, 1 node", cases, shown, baseline="without TLS")


def across_partitions():
    """Each row has our puts as its baseline."""
    server = partial(clusters.rushkv, 3)
    cases = []
    rows = {
        "two partitions, 256 clients": ("txn-pair", 256),
        "two partitions, 1 client": ("txn-pair", 1),
        "two of ten keys, 64 clients": ("txn-hot", 64),
    }
    for row, (kind, clients) in rows.items():
        cases.append(Case(row, "puts", server, "rushkv", calls("put", clients)))
        variants = [Variant("transactions", server, "rushkv"), *etcd_if_given(3)]
        cases += each_on_each({row: calls(kind, clients)}, variants)
    fairness = tables.Medians(
        "Longest call in ms / calls of the slowest client", ["max_ms", "calls_of_slowest_client"], digits=0
    )
    shown = [tables.RATE, tables.RELATIVE_RATE, tables.LATENCY, tables.RELATIVE_LATENCY, fairness]
    return Comparison("Transactions with two keys, 3 nodes", cases, shown, baseline="puts")


def idle_watchers():
    variants = [
        Variant("no watchers", partial(clusters.rushkv, 3), "stock"),
        Variant(f"{watchers.IDLE_COUNT:,} idle watchers", watchers.cluster_with_idle_watchers, "stock"),
    ]
    cases = each_on_each({"puts to other keys, 64 clients": calls("put", 64)}, variants)
    return Comparison("Idle watchers, 3 nodes", cases, [tables.RATE, tables.RELATIVE_RATE], baseline="no watchers")
