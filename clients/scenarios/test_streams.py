"""How watches and scans have failed in other libraries."""

import random
import time

import pytest

from harness import SLACK, WAIT_MAX, poll
from harness.driver import Failure

MIB = 1 << 20


@pytest.mark.parametrize("rounds", [50, pytest.param(1000, marks=pytest.mark.slow)])
def test_a_watch_has_started_when_the_call_returns(shared, connect, key, rounds):
    client = connect(shared.url)
    for number in range(rounds):
        watch = client.open("watch", prefix=key, changes_only=True, then_put=f"{key}/{number}")
        assert client.call("next", handle=watch)[1] == f"{key}/{number}"
        client.call("close", handle=watch)


@pytest.mark.parametrize("rounds", [20, pytest.param(200, marks=pytest.mark.slow)])
def test_a_watch_has_started_again_when_it_reports_a_reset(shared, connect, key, rounds):
    client = connect(shared.url)
    # A position of other keys causes a reset.
    other = client.open("watch", prefix="other", changes_only=True)
    for number in range(rounds):
        watch = client.open("watch", prefix=key, changes_only=True, position_of=other, then_put=f"{key}/{number}")
        assert client.outcome("next", handle=watch) == "reset"
        assert client.call("next", handle=watch, timeout=10 * SLACK, cancel_after=10 * SLACK)[1] == f"{key}/{number}"
        client.call("close", handle=watch)


@pytest.mark.slow
def test_a_scan_leaves_a_node_that_hangs(cluster, connect):
    client = connect(cluster.url_of(0))
    for number in range(300):
        client.call("put", key=f"k/{number}", value="x" * 100_000)
    scan = client.open("scan", prefix="k/", timeout=5 * SLACK)
    with cluster.frozen(0):
        assert client.call("finish_scan", handle=scan) == 299


@pytest.mark.slow
def test_a_watch_reports_a_long_outage_and_missed_changes(proxied, connect):
    client = connect(proxied.url)
    watch = client.open("watch", prefix="k", timeout=5)
    with proxied.proxy.outage():
        assert client.outcome("next", handle=watch) == "unavailable"
        proxied.cli("put", "k", "1")
    assert next_after_outage(client, watch) == ["put", "k", "1"]

    with proxied.proxy.outage():
        proxied.cli("put", "k", "2")
        proxied.cli("put", "k", "3")
        # A crash loses the recent changes.
        proxied.nodes[0].kill()
        proxied.nodes[0].start()
        proxied.nodes[0].await_ready()
    with pytest.raises(Failure, match="^reset"):
        next_after_outage(client, watch)
    assert client.call("next", handle=watch) == ["put", "k", "3"]
    poll(
        "the reset is logged", lambda: any(line.startswith("watch was reset") for line in client.call("logs")), WAIT_MAX
    )


def next_after_outage(client, watch):
    try:
        return client.call("next", handle=watch)
    except Failure as failure:
        if failure.kind != "unavailable":
            raise
        return client.call("next", handle=watch)


@pytest.mark.parametrize("count", [500, pytest.param(10_000, marks=pytest.mark.slow)])
def test_a_cancelled_wait_swallows_no_event(shared, connect, key, count):
    client, writer = connect(shared.url), connect(shared.url)
    watch, values, cancellations = client.open("watch", prefix=key), [], 0
    while len(values) < count:
        additions = [writer.start("add", key=key) for _ in range(10)]
        goal = len(values) + len(additions)
        while len(values) < goal:
            try:
                values.append(int(client.call("next", handle=watch, cancel_after=random.uniform(0.0005, 0.0015))[2]))
            except Failure as failure:
                assert failure.kind == "cancelled"
                cancellations += 1
                assert cancellations < 100 * count, f"an event after {values[-1:]} is lost"
    assert values == list(range(1, count + 1)) and cancellations > 0


@pytest.mark.slow
def test_unread_streams_delay_nothing(shared, connect, key):
    client = connect(shared.url)
    lock = client.open("lock", key=key + "!", ttl=6)
    watches = [client.open("watch", prefix=key + "/") for _ in range(8)]
    for number in range(400):
        client.call("put", key=f"{key}/{number}", value="x" * 100_000)
    scans = [client.open("scan", prefix=key + "/") for _ in range(16)]
    for _ in range(16):
        time.sleep(0.5)
        client.call("get", key=key, timeout=SLACK)
    assert client.call("held", handle=lock)
    # The streams have 960 MB to deliver.
    assert client.resident_bytes() < 400 * MIB
    assert client.call("finish_scan", handle=scans[0]) == 399
    assert len({client.call("next", handle=watches[0])[1] for _ in range(400)}) == 400


@pytest.mark.slow
def test_more_watches_than_a_connection_has_streams(proxied, connect, key):
    client = connect(proxied.url)
    watches = [client.open("watch", prefix="{tag}") for _ in range(2200)]
    client.call("put", key="{tag}", value="x" * 100, timeout=5 * SLACK)
    assert client.call("next", handle=watches[-1])[1] == "{tag}"


@pytest.mark.slow
def test_a_client_that_only_watches_finds_other_nodes(cluster, connect):
    client = connect(cluster.url_of(0))
    watch = client.open("watch", prefix="k")
    time.sleep(1)
    cluster.nodes[0].kill()
    cluster.cli("put", "k", "1")
    assert client.call("next", handle=watch) == ["put", "k", "1"]

    cluster.nodes[0].start()
    for at in range(3):
        cluster.replace(at)
    cluster.cli("put", "k", "2")
    assert client.call("next", handle=watch) == ["put", "k", "2"]
