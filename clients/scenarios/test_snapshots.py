"""What a snapshot shows while its keys change, and after it has ended."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import SecuredCluster


@pytest.fixture
def client(shared, connect):
    return connect(shared.url)


def test_a_snapshot_shows_the_old_records_of_its_keys_and_no_others(client, key):
    a, b, c = (f"{key}/{letter}" for letter in "abc")
    client.call("transact", steps=[["put", a, "1"], ["put", b, "2"]])
    snapshot = client.open("snapshot", prefix=f"{key}/")
    client.call("transact", steps=[["add", a], ["delete", b], ["put", c, "3"]])
    assert [client.call("get", handle=snapshot, key=name) for name in (a, b, c)] == ["1", "2", None]
    assert client.call("audit", handle=snapshot, prefix=f"{key}/") == [["1", "2"]] * 2
    assert client.call("audit", prefix=f"{key}/") == [["2", "3"]] * 2
    assert client.outcome("get", handle=snapshot, key=key) == "invalid"
    assert client.outcome("audit", handle=snapshot, prefix=key) == "invalid"
    client.call("close", handle=snapshot)


def test_a_function_that_only_reads_gets_the_exact_sum_during_transfers(client, key):
    accounts = [f"{key}/{number}" for number in range(10)]
    client.call("transact", steps=[["put", name, "100"] for name in accounts])
    sums = []

    def transfer():
        while len(sums) < 20:
            client.call("transfer", **dict(zip(("from", "to"), random.sample(accounts, 2), strict=True)))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(transfer) for _ in range(3)]
        try:
            while len(sums) < 20:
                sums += [sum(map(int, values)) for values in client.call("audit", prefix=f"{key}/")]
        finally:
            sums += [1000] * 20
    assert set(sums) == {1000} and not any(writer.exception() for writer in writers)


def test_a_snapshot_ends_when_its_node_restarts(connect):
    with SecuredCluster(1) as cluster:
        client = connect(cluster.url)
        client.call("put", key="a/1", value="old")
        snapshot = client.open("snapshot", prefix="a/")
        cluster.nodes[0].restart()
        client.call("put", key="a/1", value="new")
        assert client.outcome("get", handle=snapshot, key="a/1") == "expired"
        assert client.outcome("audit", handle=snapshot, prefix="a/") == "expired"
