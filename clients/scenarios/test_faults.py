"""Counters are exact, watches have no gap, transfers are whole and locks never overlap, whatever happens to the cluster."""

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import WAIT_MAX, SecuredCluster, poll
from harness.driver import ALL_DRIVERS, Driver, Failure


class Workload:
    def __init__(self, clients):
        self.clients, self.stopping = clients, threading.Event()
        self.sums, self.tokens, self.transfers = [], [], []
        self.unknown_additions = 0
        self.critical_section = threading.Lock()

    def count(self, client):
        try:
            self.sums.append(client.call("add", key="counter"))
        except Failure as failure:
            assert failure.kind == "unknown", failure
            self.unknown_additions += 1

    def transfer(self, client):
        outcome = client.outcome("transfer", **{"from": "alice", "to": "bob"})
        assert outcome in ("ok", "unknown")
        self.transfers.append(outcome)

    def hold_lock(self, client):
        handle = next(client.numbers)
        token = client.call("lock", handle=handle, key="lock", ttl=WAIT_MAX / 2)
        assert self.critical_section.acquire(blocking=False), "two clients hold the lock"
        self.tokens.append(token)
        time.sleep(0.01)
        self.critical_section.release()
        client.call("close", handle=handle)

    def repeat(self, step, client):
        while not self.stopping.wait(0.01):
            step(client)

    def wait_for_progress(self):
        lists = (self.sums, self.tokens, self.transfers)
        before = [len(done) for done in lists]

        def has_progressed():
            for worker in self.workers:
                if worker.done():
                    worker.result()
            return all(len(done) >= count + 10 for done, count in zip(lists, before))

        poll("the clients make progress", has_progressed, WAIT_MAX)

    @contextlib.contextmanager
    def running(self):
        first = self.clients[0]
        watch = first.open("watch", prefix="counter")
        steps = (self.count, self.count, self.transfer, self.hold_lock)
        with ThreadPoolExecutor(len(steps) * len(self.clients)) as threads:
            self.workers = [threads.submit(self.repeat, step, client) for step in steps for client in self.clients]
            try:
                self.wait_for_progress()
                yield self
                self.wait_for_progress()
            finally:
                self.stopping.set()
        for worker in self.workers:
            worker.result()

        last = first.call("add", key="counter")
        assert len(set(self.sums)) == len(self.sums) <= last - 1 <= len(self.sums) + self.unknown_additions
        assert [first.call("next", handle=watch)[2] for _ in range(last)] == [str(number + 1) for number in range(last)]
        alice, bob = (int(first.call("get", key=name)) for name in ("alice", "bob"))
        assert self.transfers.count("ok") <= bob == -alice <= len(self.transfers)
        assert self.tokens == sorted(set(self.tokens))


def kill(cluster, workload):
    cluster.nodes[0].kill()


def freeze(cluster, workload):
    with cluster.frozen(0):
        workload.wait_for_progress()


def replace(cluster, workload):
    cluster.replace(0)


def split(cluster, workload):
    cluster.split()


@pytest.mark.parametrize(
    "fault", [kill, freeze, *(pytest.param(it, marks=pytest.mark.slow) for it in (replace, split))]
)
def test_promises_hold_during_a_fault(cluster, connect, fault):
    # The first client only knows the node that fails.
    with Workload([connect(cluster.url_of(0)), connect(cluster.url)]).running() as workload:
        fault(cluster, workload)


def test_promises_hold_if_responses_are_lost(proxied, connect):
    with Workload([connect(proxied.url), connect(proxied.url)]).running() as workload:
        for _ in range(3):
            with proxied.proxy.losing_responses():
                time.sleep(0.2)
            workload.wait_for_progress()
    assert workload.unknown_additions == 0


def add_during_hang(client: Driver, key: str, timeout: float) -> None:
    """Add to a new counter until that succeeds, and check that no addition took effect twice."""
    outcomes: list[str] = []

    def has_added() -> bool:
        outcomes.append(client.outcome("add", key=key, timeout=timeout))
        return outcomes[-1] == "ok"

    poll("a write succeeds", has_added, WAIT_MAX, every=0)
    assert 1 <= int(client.call("get", key=key)) <= 1 + outcomes.count("unknown")
    assert timeout < WAIT_MAX or outcomes == ["ok"]


def has_all_nodes(client: Driver) -> bool:
    logs = client.call("logs")
    lost, back = (sum(line.startswith(f"node is {state}") for line in logs) for state in ("unavailable", "available"))
    return lost == back


def test_each_node_hangs_in_turn_twice(cluster: SecuredCluster, start_driver: Callable[..., Driver]) -> None:
    # All libraries share the hangs, which take most of the time.
    clients = [(start_driver(library, cluster.url), timeout) for library in ALL_DRIVERS for timeout in (0.25, WAIT_MAX)]
    for turn in range(6):
        tag = cluster.key_led_by(turn % 3)
        for client, _ in clients:
            client.call("add", key=tag)
        with ThreadPoolExecutor(len(clients)) as threads, cluster.frozen(turn % 3):
            additions = [
                threads.submit(add_during_hang, client, f"{{{tag}}}{turn}/{number}", timeout)
                for number, (client, timeout) in enumerate(clients)
            ]
            for addition in additions:
                addition.result()
        poll("the idle clients see the node return", lambda: all(has_all_nodes(it) for it, _ in clients), WAIT_MAX)


def test_a_revoked_token_ends_everything(shared, connect, key):
    client = connect(shared.add_user("u" + key, "read,write *")["url"])
    watch, lock = client.open("watch", prefix=key + "/"), client.open("lock", key=key, ttl=3)
    shared.ctl("user", "remove", "u" + key)
    assert [client.outcome("next", handle=watch) for _ in range(2)] == ["denied", "denied"]
    poll("the lock is lost", lambda: not client.call("held", handle=lock), WAIT_MAX)
    assert client.outcome("put", key=key, value="") == "denied"
