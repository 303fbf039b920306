"""One node of a secured cluster limps, while all three libraries write. Needs root, and the drivers that
`make test-clients` builds."""

import contextlib
import json
import threading
import time

import pytest

from harness import REPO, SLACK, SecuredCluster, cli, poll, run
from harness.driver import DRIVERS, Driver, Failure
from harness.namespaces import isolated

RECOVERY_MAX = 30 * SLACK
# After the recovery, no leadership may move for this long.
STABLE_SECONDS = 20
# It needs more than one packet.
VALUE = "x" * 2000
LARGE = "meta length > 1400"


def group_of(node):
    """Each node runs with a group id of its own, by which nftables knows its packets."""
    return 2000 + int(node.name.removeprefix("node"))


@pytest.fixture
def cluster(as_root, scratch):
    library = scratch / "slow_calls.so"
    run(["cc", "-shared", "-fPIC", REPO / "tests/harness/slow_calls.c", "-o", library])

    def prefix(node):
        env = [f"LD_PRELOAD={library}", f"SLOW_CALLS={node.home}"]
        return ["setpriv", f"--regid={group_of(node)}", "--clear-groups", "env", *env]

    with isolated():
        run(["ip", "link", "set", "lo", "mtu", "1500"])
        with SecuredCluster(3, "cluster.partitions=4", prefix=prefix) as cluster:
            poll("node1 leads", lambda: "node1" in leaders(cluster), 60 * SLACK, 0.5)
            yield cluster
            run(["nft", "flush", "ruleset"])


def drop(cluster, *conditions):
    """Drop the packets that meet one of the conditions. The mark of a packet is the group id of its sender."""
    marks = "".join(f"meta skgid {group} meta mark set {group}\n" for group in map(group_of, cluster.nodes))
    rules = "".join(f"{condition} drop\n" for condition in conditions)
    chains = [("output", marks), ("input", rules)]
    text = "".join(f"chain {hook} {{ type filter hook {hook} priority 0;\n{body}}}\n" for hook, body in chains)
    run(["nft", f"table inet faults {{\n{text}}}"])


def between(one, other):
    return f"meta mark {group_of(one)} tcp dport {other.port}"


def leaders(cluster):
    partitions = [partition["leader"] for partition in cluster.ask("partition", "list")]
    return {*partitions, cluster.ask("cluster", "info")["leader"]}


def terms(cluster):
    return [partition["term"] for partition in cluster.ask("partition", "list")]


def problems(cluster):
    done = cluster.ctl("-o", "json", "cluster", "health", ok=None)
    return {problem["reason"]: problem["message"] for problem in json.loads(done.stdout)["problems"]}


class Writer(threading.Thread):
    """Lets one library put and get a key of each partition, and records when a call has last failed or was slow."""

    def __init__(self, library, url):
        super().__init__(name=library, daemon=True)
        self.driver, self.stopping = Driver(library, url), threading.Event()
        self.rounds, self.bad_at = 0, 0

    def run(self):
        while not self.stopping.wait(0.2):
            for number in range(12):
                started = time.monotonic()
                try:
                    self.driver.call("put", key=f"{self.name}/{number}", value=VALUE, timeout=5)
                    self.driver.call("get", key=f"{self.name}/{number}", timeout=5)
                    is_bad = time.monotonic() - started > 1.5 * SLACK
                except Failure:
                    is_bad = True
                if is_bad:
                    self.bad_at = time.monotonic()
            self.rounds += 1

    def stop(self):
        self.stopping.set()
        self.join()
        self.driver.process.kill()
        self.driver.process.wait()


@contextlib.contextmanager
def writers(cluster):
    """The libraries know only node1 at first. All must have recovered at the end of the block."""
    running = [Writer(library, cluster.url_of(0)) for library in DRIVERS]
    with contextlib.ExitStack() as cleanup:
        for writer in running:
            writer.start()
            cleanup.callback(writer.stop)
        poll("all libraries write", lambda: all(writer.rounds for writer in running), 60 * SLACK)
        started = time.monotonic()
        yield
        rounds = [writer.rounds for writer in running]
        poll("all libraries continue", lambda: all(w.rounds > r for w, r in zip(running, rounds, strict=True)), 30)
        seconds = {writer.name: round(max(writer.bad_at - started, 0), 1) for writer in running}
        print("seconds until the last failed or slow call:", seconds)
        assert max(seconds.values()) < RECOVERY_MAX


def expect_recovery(cluster, impaired, reason):
    names = {node.name for node in impaired}
    poll("other nodes lead", lambda: not leaders(cluster) & {"", None, *names}, RECOVERY_MAX, 0.5)
    before = terms(cluster)
    time.sleep(STABLE_SECONDS)
    assert terms(cluster) == before
    found = problems(cluster)
    assert all(name in found[reason] for name in names) and "NODE_UNREACHABLE" not in found, found
    assert [node.get("/readyz")[0] for node in cluster.nodes] == [200] * 3


@pytest.mark.parametrize("which", ["all", "sent", "between nodes"])
def test_large_packets_are_dropped(cluster, which):
    limping, *others = cluster.nodes
    sent = f"meta mark {group_of(limping)}"
    conditions = {
        "all": [sent, f"tcp dport {limping.port}"],
        "sent": [sent],
        "between nodes": [between(limping, other) for other in others],
    }
    with writers(cluster):
        drop(cluster, *(f"{condition} {LARGE}" for condition in conditions[which]))
        expect_recovery(cluster, [limping], "LINK_BAD")


@pytest.mark.parametrize("load", [writers, contextlib.nullcontext], ids=["load", "idle"])
def test_one_link_is_cut(cluster, load):
    one, two, _ = cluster.nodes
    with load(cluster):
        drop(cluster, between(one, two), between(two, one))
        expect_recovery(cluster, [one, two], "LINK_BAD")
        # The ends could not elect a leader without the third node.
        codes = [cluster.ctl("cluster", "restart-check", node.name, ok=None).returncode for node in cluster.nodes]
        assert codes == [0, 0, 5]


def test_health_names_the_link_of_the_last_two_nodes(cluster):
    one, two, down = cluster.nodes
    down.kill()
    drop(cluster, f"{between(one, two)} {LARGE}")
    poll("health names it", lambda: "node1 and node2" in problems(cluster).get("LINK_BAD", ""), RECOVERY_MAX, 1)


def test_a_restart_brings_back_no_leadership_while_a_link_is_cut(cluster):
    one, two, _ = cluster.nodes
    drop(cluster, between(one, two), between(two, one))
    poll("node3 leads", lambda: leaders(cluster) == {"node3"}, RECOVERY_MAX, 0.5)
    time.sleep(10)
    before = terms(cluster)
    one.restart()
    time.sleep(STABLE_SECONDS)
    assert terms(cluster) == before


def test_a_node_whose_link_was_repaired_takes_over_from_a_new_fault(cluster):
    one, two, three = cluster.nodes
    drop(cluster, between(one, two), between(two, one))
    poll("node3 leads", lambda: leaders(cluster) == {"node3"}, RECOVERY_MAX, 0.5)
    run(["nft", "flush", "ruleset"])
    (three.home / "reads").write_text("200")
    poll("the others lead", lambda: leaders(cluster) <= {"node1", "node2"}, RECOVERY_MAX, 0.5)


@pytest.mark.parametrize("calls", ["reads", "fsyncs"])
def test_a_disk_is_slow_and_recovers(cluster, calls):
    limping = cluster.nodes[0]
    with writers(cluster):
        (limping.home / calls).write_text("3000")
        expect_recovery(cluster, [limping], "DISK_SLOW")
        (limping.home / calls).unlink()
        cluster.wait_for("cluster", "health")
        assert limping.name not in leaders(cluster)
        poll("the node leads again", lambda: limping.name in leaders(cluster), 90 * SLACK, 1)


def test_a_node_that_is_down_impairs_no_other(cluster):
    down, *others = cluster.nodes
    down.kill()
    time.sleep(20)
    assert "LINK_BAD" not in problems(cluster)
    down.start()
    poll("all nodes lead", lambda: len(leaders(cluster) - {"", None}) == 3, 40 * SLACK, 0.5)
    assert not any("impaired" in node.log() for node in others)


def test_a_node_restarts_while_dns_hangs(cluster):
    def restart(node):
        node.restart()
        cluster.wait_for("cluster", "health")

    for node in cluster.nodes:
        node.settings.append(f"advertise_addr={node.name}.test:{node.port}")
        restart(node)
    for node in cluster.nodes:
        (node.home / "dns").write_text("3600000")
    for node in cluster.nodes[:2]:
        restart(node)
        for number in range(12):
            cli("-s", node.socket, "put", f"key{number}", "value")
