"""Compares servers, clients and builds under the same load.

    make build MODE=release && ETCD=etcd REDIS=redis-server benches/run compare PART ...

    machine         describe this machine
    one, three      all workloads on one or three nodes, beside etcd; on one node also beside Redis and an echo server
    ratios          only the main workloads, which leaves time for longer samples
    scale           three and six nodes with a limited share of a core each; needs root
    tls             a node with TLS and a token, relative to one without
    txn-across      transactions across partitions and on contended keys, relative to puts and beside etcd
    idle, unread    the cost of watchers that receive nothing, and of watchers that never read

    benches/run compare builds NODES WORK:CLIENTS[,WORK:CLIENTS ...] NAME=DIR[,VARIABLE=VALUE ...] ...
    benches/run compare builds 3 put:256,get:256 before=/tmp/before after=. sled=.,RUSHKV__STORAGE__ENGINE=sled

`builds` compares each build with the first one. Each directory contains rushkv and rushkvctl, and the variables are set
for its nodes.

    benches/run compare instructions DIR DIR     instructions for a put and a get, before and after a change; needs valgrind

`benches/peers` generates the load, which docs/internals/measurements.md describes. All data is in /var/tmp. Commands and
samples are printed to stderr. Environment variables:

    ROUNDS=5 SAMPLE_SECONDS=3     number and duration of the samples; the tables show medians
    ETCD, REDIS                   programs from Debian's packages etcd-server and redis-server; skipped if unset
    PEERS                         the program of `benches/peers`, which is built if this is unset
    SAMPLES=target/compare.jsonl  file that each sample is appended to, so that an interrupted run loses nothing
    ENGINES=fjall                 one, three, ratios: storage engines of RushKV, separated by commas
    NODES=3,6 CORE_PERCENT=20     scale: sizes of the clusters, and the share of a core for each server
    BEFORE                        scale: the directory with the programs of another build to compare with
    CLIENT=rushkv                 builds: `stock` selects a generated gRPC client instead of the client library
    VALUE_BYTES=128               builds: size of the values
"""

import sys

from . import comparisons, instructions, runner, tables, watchers
from .figures import machine, peers_binary


def compare(*several):
    """Measures each comparison, and prints its tables."""
    peers_binary()  # A build must not run beside the first sample.
    for comparison in several:
        samples = runner.measure(comparison)
        tables.show(comparison, samples)


def scale():
    compare(comparisons.scale())


def idle():
    watchers.memory_of_idle_watchers()
    compare(comparisons.idle_watchers())


PARTS = {
    "machine": machine,
    "one": lambda: compare(comparisons.all_workloads(nodes=1)),
    "three": lambda: compare(comparisons.all_workloads(nodes=3)),
    "ratios": lambda: compare(comparisons.summary(nodes=1), comparisons.summary(nodes=3)),
    "scale": scale,
    "tls": lambda: compare(comparisons.tls()),
    "txn-across": lambda: compare(comparisons.across_partitions()),
    "idle": idle,
    "unread": watchers.memory_with_unread_watchers,
}


def main(words):
    match words:
        case ["builds", nodes, workloads, *builds] if nodes.isdigit() and builds:
            compare(comparisons.builds(int(nodes), workloads, builds))
        case ["instructions", before, after]:
            instructions.compare(before, after)
        case [_, *_] if all(word in PARTS for word in words):
            for word in words:
                PARTS[word]()
        case _:
            sys.exit(__doc__)
