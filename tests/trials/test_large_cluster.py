"""NODES (25) secured nodes bootstrap a cluster, lose three, heal, and restart one by one. README.md has the details."""

import contextlib
import itertools
import math
import os
import shutil
import statistics
import time

from harness import disk_mib, poll, resources
from support import TrialCluster, begin, check_logs
from workloads import Load, Records

NODES = int(os.environ.get("NODES", 25))
# The cluster replaces failed nodes automatically only if they are at most a fifth of its members.
LOST, NODES_MIN = 3, 15
REPLACE_AFTER_SECONDS, SETTLE_SECONDS, IDLE_SECONDS, HEAL_SECONDS_MAX = 30, 30, 60, 600


def index(name):
    return int(name.removeprefix("node")) - 1


def holders(cluster):
    """Return the names of the nodes of each partition."""
    return [{replica["node"] for replica in partition["replicas"]} for partition in cluster.ask("partition", "list")]


def usage(node):
    status, metrics = node.get("/metrics")
    assert status == 200, metrics
    sent = sum(
        float(line.split()[-1]) for line in metrics.splitlines() if line.startswith("rushkv_transport_sent_bytes_total")
    )
    return {**resources(node.process), "sent_bytes": sent, "at": time.monotonic()}


def print_idle_cost(cluster):
    time.sleep(SETTLE_SECONDS)
    before = [usage(node) for node in cluster.nodes]
    time.sleep(IDLE_SECONDS)
    after = [usage(node) for node in cluster.nodes]

    def rates(name):
        return [(new[name] - old[name]) / (new["at"] - old["at"]) for old, new in zip(before, after)]

    costs = {
        "CPU, % of a core": [100 * rate for rate in rates("cpu_seconds")],
        "resident memory, MiB": [it["memory_mib"] for it in after],
        "open files": [it["open_files"] for it in after],
        "threads": [it["threads"] for it in after],
        "messages sent, KiB/s": [rate / 1024 for rate in rates("sent_bytes")],
        "disk space, MiB": [disk_mib(node.data) for node in cluster.nodes],
    }
    print(f"{'for each node':24}{'lowest':>9}{'median':>9}{'highest':>9}")
    for name, values in costs.items():
        print(f"{name:24}{min(values):9.1f}{statistics.median(values):9.1f}{max(values):9.1f}")


def choose_victims(cluster):
    """Return the worst loss that leaves each group a majority: with the leader of the metadata group, and the most replicas."""
    info, partitions = cluster.ask("cluster", "info"), holders(cluster)
    voters = {node["node"] for node in info["nodes"] if node["group0_role"] != "learner"}
    choices = map(set, itertools.combinations([node["node"] for node in info["nodes"]], LOST))
    tolerated = [lost for lost in choices if all(2 * len(group & lost) < len(group) for group in [voters, *partitions])]
    print(
        f"each group keeps a majority in {len(tolerated)} of the {math.comb(NODES, LOST)} ways to lose {LOST} nodes together"
    )

    def replicas(lost):
        return sum(len(group & lost) for group in partitions)

    lost = max(tolerated, key=lambda lost: (info["leader"] in lost, replicas(lost), len(voters & lost)))
    print(
        f"losing {', '.join(sorted(lost))}: {replicas(lost)} replicas, and {len(voters & lost)} of {len(voters)} votes in the metadata group"
    )
    return lost


def print_latency(load):
    latencies = sorted(latency for client in load.clients for latency in client.take_latencies())
    print(
        f"{len(latencies)} gets and puts: p99 {1000 * latencies[len(latencies) * 99 // 100]:.0f} ms, longest {latencies[-1]:.1f} s"
    )
    load.raise_failures()


def trial(subtests, results, stack):
    # The secured nodes bootstrap a healthy cluster.
    assert NODES >= NODES_MIN, f"NODES is {NODES}; the minimum is {NODES_MIN}"
    cluster = stack.enter_context(
        TrialCluster(NODES, results / "logs", [f"cluster.replace_after={REPLACE_AFTER_SECONDS}s"])
    )
    cluster.wait_for("cluster", "health")
    info = cluster.ask("cluster", "info")
    assert info["node_count"] == NODES, info
    print(f"{info['partition_count']} partitions with {info['replicas']} replicas")

    # The data is loaded.
    records = Records(200_000, sizes=(100, 400, 1000))
    records.load(cluster)

    with subtests.test(f"the cluster is idle for {IDLE_SECONDS} s, and stays healthy"):
        print_idle_cost(cluster)
        cluster.ask("cluster", "health")

    # Some nodes are lost together, and the others take over their replicas automatically.
    load = stack.enter_context(Load(cluster.url))
    records.start(load, 10)
    load.run_until(time.monotonic() + 5)
    lost = choose_victims(cluster)
    for name in lost:
        cluster.nodes[index(name)].kill()
    killed = time.monotonic()
    for name in lost:
        shutil.rmtree(cluster.nodes[index(name)].data)
    load.run_until(killed + REPLACE_AFTER_SECONDS)

    def is_whole(group):
        return len(group) == info["replicas"] and not group & lost

    poll("the replicas have moved", lambda: all(map(is_whole, holders(cluster))), HEAL_SECONDS_MAX, 1)
    print(f"healed {time.monotonic() - killed:.0f} s after the loss, with replace_after={REPLACE_AFTER_SECONDS}s")
    print_latency(load)

    # The lost nodes are removed, and the cluster is healthy.
    for name in sorted(lost):
        cluster.ctl("cluster", "leave", name, "--yes", "--wait")
    cluster.wait_for("cluster", "health")
    assert cluster.ask("cluster", "info")["node_count"] == NODES - LOST
    print_latency(load)

    # The other nodes restart one by one, and no call fails.
    def unknown_puts():
        return sum(map(len, list(records.unknown.values())))

    unknown_before, durations = unknown_puts(), []
    for name in (f"node{number}" for number in range(1, NODES + 1) if f"node{number}" not in lost):
        cluster.wait_for("cluster", "restart-check", name)
        stopped = time.monotonic()
        cluster.nodes[index(name)].restart()
        durations.append(time.monotonic() - stopped)
    cluster.wait_for("cluster", "health")
    print(
        f"from SIGTERM until a node is ready: median {statistics.median(durations):.1f} s, longest {max(durations):.1f} s"
    )
    print_latency(load)
    load.stop()
    assert unknown_puts() == unknown_before, f"{unknown_puts() - unknown_before} puts have an unknown outcome"

    with subtests.test("no acknowledged write is lost"):
        records.verify(cluster)
    with subtests.test("all remaining nodes run, and the replicas are identical"):
        assert len(cluster.running()) == NODES - LOST, "a node has exited"
        cluster.ask("partition", "check")


def test_large_cluster(subtests):
    results = begin("large_cluster")
    with contextlib.ExitStack() as stack:
        trial(subtests, results, stack)
    check_logs(results)
