"""Each library says what it is doing in an outage, and is quiet otherwise."""

import time

from harness import WAIT_MAX, poll


def await_log(client, *messages):
    for message in messages:
        poll(
            f"the log has {message!r}", lambda: any(line.startswith(message) for line in client.call("logs")), WAIT_MAX
        )


def test_the_hook_sees_each_call_once_and_the_log_nothing(proxied, connect, key):
    client = connect(proxied.url)
    for kind in ("put", "add", "touch", "persist", "delete"):
        client.call(
            "write",
            write={"kind": kind, "key": key, "value": "1", "delta": 1} | ({"ttl": 60} if kind == "touch" else {}),
        )
    client.call("record", key=key, ttl=60)
    client.call("get_many", keys=[key])
    client.call("batch", then=[{"kind": "put", "key": key, "value": "1"}])
    client.call("txn", when=[["exists", key]], then=[], otherwise=[])
    client.call("transfer", **{"from": "alice", "to": "bob"})
    client.call("list", start=key, end=key + "z")
    for op in ("count", "delete_range"):
        client.call(op, start=key, end=key + "z")
    for op in ("snapshot", "watch", "live_map"):
        client.open(op, prefix=key)
    client.open("register", key="me", value="", ttl=WAIT_MAX)
    client.open("lock", key="lock", ttl=WAIT_MAX)
    # The holder has begun to watch its key by then.
    time.sleep(0.5)
    expected = "put add touch persist delete get get_many batch txn transact scan count delete_range"
    expected += " snapshot watch live_map register lock"
    calls = client.call("calls")
    # Each wait for records is a call, and the end of the scan may need one.
    assert [call for at, call in enumerate(calls) if calls[at - 1 : at + 1] != ["scan", "scan"]] == expected.split()
    assert client.call("logs") == []


def test_an_outage_is_logged_without_a_flood(proxied, connect, key):
    client = connect(proxied.url)
    client.open("watch", prefix=key)
    client.open("lock", key="lock", ttl=2)
    client.open("register", key="me", value="", ttl=2)
    started = time.monotonic()
    with proxied.proxy.outage():
        puts = [client.start("put", key=key, value="") for _ in range(100)]
        await_log(client, "retrying a call", "node is unavailable", "watch was interrupted")
        await_log(client, "lock was lost", "registration was lost")
    for put in puts:
        put.result(WAIT_MAX)
    await_log(client, "node is available again")
    logs = client.call("logs")
    assert sum(line.startswith("retrying") for line in logs) <= time.monotonic() - started + 1
    assert sum(line.startswith("lock was lost") for line in logs) == 1
    assert not any(proxied.token in line for line in logs)
