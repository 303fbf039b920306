"""All libraries have the same operations, with the same options."""

import pytest

from harness import WAIT_MAX, poll

HOUR = 3600

# Each write, and the value and the hours to live that it leaves in a key that had the value 5 and one hour.
WRITES = [
    ({"kind": "put", "value": "7"}, ("7", 0)),
    ({"kind": "put", "value": "7", "ttl": 2 * HOUR}, ("7", 2)),
    ({"kind": "put", "value": "7", "keep_ttl": True}, ("7", 1)),
    ({"kind": "delete"}, None),
    ({"kind": "touch", "ttl": 2 * HOUR}, ("5", 2)),
    ({"kind": "persist"}, ("5", 0)),
    ({"kind": "add", "delta": -2, "ttl": 2 * HOUR}, ("3", 1)),
]


def state(client, key, **options):
    record = client.call("record", key=key, **options)
    return record and (record["value"], round((record["ttl"] or 0) / HOUR))


def alone(client, write):
    return client.outcome("write", write=write)


def in_a_batch(client, write):
    return client.call("batch", then=[write])[0]


def in_a_transaction(client, write):
    return client.outcome("txn", when=[], then=[write], otherwise=[])


@pytest.mark.parametrize("send", [alone, in_a_batch, in_a_transaction])
def test_each_write_takes_each_precondition(shared, connect, key, send):
    client = connect(shared.url)

    def reset():
        client.call("put", key=key, value="5", ttl=HOUR)
        return client.call("record", key=key)["etag"]

    for fields, expected in WRITES:
        write = {"key": key, **fields}
        for precondition in (lambda _: "", lambda _: "exists", lambda etag: etag):
            assert send(client, {**write, "if": precondition(reset())}) == "ok"
            assert state(client, key) == expected, write
        outdated = reset()
        reset()
        assert send(client, {**write, "if": outdated}) == "condition"
        assert send(client, {**write, "key": key + "missing", "if": "exists"}) == "condition"
        if write["kind"] in ("put", "add"):
            assert send(client, {**write, "if": "absent"}) == "condition"
        assert (state(client, key), state(client, key + "missing")) == (("5", 1), None), write
    assert send(client, {"kind": "add", "key": key + "new", "delta": 4, "ttl": HOUR, "if": "absent"}) == "ok"
    assert state(client, key + "new") == ("4", 1)


def test_each_condition_chooses_a_branch(shared, connect, key):
    client = connect(shared.url)
    etags = []
    for value in ("old", "new"):
        client.call("put", key=key, value=value)
        etags.append(client.call("record", key=key)["etag"])
    created = client.call("record", key=key)["create_revision"]
    for holds, fails in [
        (["exists", key], ["exists", key + "missing"]),
        (["absent", key + "missing"], ["absent", key]),
        (["value", key, "new"], ["value", key, "old"]),
        (["etag", key, etags[1]], ["etag", key, etags[0]]),
        (["create_revision", key, str(created)], ["create_revision", key, "0"]),
    ]:
        branches = {name: [{"kind": "put", "key": key + "ran", "value": name}] for name in ("then", "otherwise")}
        assert client.call("txn", when=[holds], **branches) and client.call("get", key=key + "ran") == "then"
        assert not client.call("txn", when=[fails], **branches) and client.call("get", key=key + "ran") == "otherwise"


def test_reads_take_the_same_options(shared, connect, key):
    client = connect(shared.url)
    a, b, c = (key + letter for letter in "abc")
    client.call("batch", then=[{"kind": "put", "key": name, "value": name[-1]} for name in (a, b, c)])
    assert client.call("get_many", keys=[c, key, a]) == ["c", None, "a"]
    assert state(client, a, ttl=HOUR) == state(client, a) == ("a", 1)
    assert client.call("list", start=a, end=c) == [[a, "a"], [b, "b"]]
    assert client.call("list", start=a, end=c, reverse=True, limit=1, keys_only=True) == [[b, ""]]
    poll("a stale get sees the key", lambda: state(client, b, stale=True) == ("b", 0), WAIT_MAX)
    poll("a stale scan sees it", lambda: client.call("list", start=b, end=c, stale=True) == [[b, "b"]], WAIT_MAX)


def test_watches_take_the_same_options(shared, connect, key):
    client = connect(shared.url)
    client.call("put", key=key, value="1")
    watch = client.open("watch", prefix=key, keys_only=True, touches=True, synced=True)
    live_map = client.open("live_map", prefix=key)
    assert [client.call("next", handle=watch) for _ in range(2)] == [["put", key, ""], ["synced", "", ""]]
    assert client.call("lookup", handle=live_map, key=key) == "1"
    client.call("write", write={"kind": "touch", "key": key, "ttl": HOUR})
    client.call("write", write={"kind": "delete", "key": key})
    assert [client.call("next", handle=watch)[0] for _ in range(2)] == ["touch", "delete"]
    poll("the map follows", lambda: client.call("lookup", handle=live_map, key=key) is None, WAIT_MAX)
