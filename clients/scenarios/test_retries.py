"""A write takes effect at most once, and its outcome is only unknown if nobody can know it."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import WAIT_MAX, SecuredCluster, poll
from harness.driver import outcome_of


# After a few calls, libraries use a pipeline.
@pytest.mark.parametrize("before", [1, 50])
def test_a_write_whose_id_is_forgotten_is_not_repeated(proxied, connect, before):
    client = connect(proxied.url)
    for _ in range(before):
        client.call("add", key="counter")
    applied = str(before + 1)
    with proxied.proxy.losing_responses(after=lambda: proxied.read("counter") == applied):
        adding = client.start("add", key="counter")
        poll("the response is lost", lambda: proxied.proxy.loses_responses, WAIT_MAX)
        with proxied.proxy.outage():
            proxied.nodes[0].restart()

    assert outcome_of(adding) == "unknown"
    assert proxied.read("counter") == applied
    assert client.call("add", key="counter") == before + 2


# A single node is the harder case: no other remembers the request ids, so a client must know which calls it has not read.
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_planned_stop_leaves_no_outcome_unknown(connect, nodes):
    with SecuredCluster(nodes, "cluster.partitions=4") as cluster:
        client, stopping, sums = connect(cluster.url), threading.Event(), []

        def count():
            while not stopping.is_set():
                sums.append(client.call("add", key="counter"))

        def wait_for_progress():
            goal = len(sums) + 200
            poll(
                "the additions continue",
                lambda: len(sums) >= goal or any(worker.done() for worker in workers),
                WAIT_MAX,
            )

        with ThreadPoolExecutor(16) as threads:
            workers = [threads.submit(count) for _ in range(16)]
            try:
                for stop in range(3):
                    wait_for_progress()
                    cluster.nodes[stop % nodes].restart()
                wait_for_progress()
            finally:
                stopping.set()
        for worker in workers:
            worker.result()
        assert sorted(sums) == list(range(1, int(cluster.read("counter")) + 1))
