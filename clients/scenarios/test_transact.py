"""What a function sees in `transact`, and when its writes take effect."""

import pytest

from harness import SLACK


@pytest.fixture
def client(shared, connect):
    return connect(shared.url)


def test_a_function_reads_its_own_writes(shared, client, key):
    prefix = f"{{{key}}}/"
    a, b, c, d, e = (prefix + letter for letter in "abcde")
    for name, value in (b, "1"), (c, "2"), (d, "3"), (e, "4"):
        client.call("put", key=name, value=value)
    steps = [
        ["get", b, a, key, b],
        *(["delete", b], ["delete", c], ["add", e], ["add", key]),
        ["scan", prefix],
        *(["put", a, "7"], ["add", a], ["add", b]),
        ["get", a, b, c, key],
        ["scan", prefix],
    ]
    reads = [["1", None, None, "1"], ["3", "5"], ["8", "1", None, "1"], ["8", "1"]]
    assert client.call("transact", steps=steps) == reads
    assert [shared.read(name) for name in (a, b, c, e)] == ["8", "1", None, "5"]


def test_nothing_is_written_after_a_failed_read(shared, client, key):
    for outcome, steps in (
        ("invalid", [["scan", "untagged/"]]),
        ("invalid", [["get", "k" * 5000]]),
        ("condition", [["put", key, "text"], ["add", key], ["get", key]]),
    ):
        assert client.outcome("transact", steps=[*steps, ["put", key, "1"]]) == outcome
    assert shared.read(key) is None


def test_a_function_can_require_a_lock(shared, client, key):
    lock = client.open("lock", key=f"{key}/lock", ttl=60 * SLACK)
    steps = [["get", key], ["add", key]]
    client.call("transact", handle=lock, steps=steps)
    shared.cli("delete", f"{key}/lock")
    for attempt in steps, steps[1:], []:
        assert client.outcome("transact", handle=lock, steps=attempt) == "condition"
    assert shared.read(key) == "1"
