"""Counts are exact, and a deletion removes the keys that were there when it began, whatever happens to its steps."""

import itertools
from collections.abc import Callable, Iterable

import pytest

from harness import WAIT_MAX, SecuredCluster
from harness.driver import Driver

Connect = Callable[[str], Driver]

BATCH_KEYS = 3000


@pytest.fixture
def client(shared: SecuredCluster, connect: Connect) -> Driver:
    return connect(shared.url)


def below(name: str) -> dict[str, str]:
    """Return the range of the keys that start with `name` and a slash."""
    return {"start": f"{name}/", "end": f"{name}0"}


def put_all(client: Driver, keys: Iterable[str], value: str = "") -> None:
    for batch in itertools.batched(keys, BATCH_KEYS, strict=False):
        outcomes = client.call("batch", then=[{"kind": "put", "key": key, "value": value} for key in batch])
        assert set(outcomes) == {"ok"}


def test_a_count_has_the_keys_and_bytes_of_its_range_and_of_each_prefix(client: Driver, key: str) -> None:
    def amount(*names: str) -> list[int]:
        return [len(names), sum(len(f"{key}/{name}value") for name in names)]

    names = ["a/1", "a/x/2", "a/x/y/3", "b/4", "top"]
    put_all(client, [key, *(f"{key}/{name}" for name in names), f"{key}0"], "value")
    assert client.call("count", **below(key)) == amount(*names)
    assert client.call("count", **below(f"{key}/none")) == [0, 0]
    assert client.call("count_by_prefix", prefix=f"{key}/", separator="/", depth=2) == {
        f"{key}/": amount("top"),
        f"{key}/a/": amount("a/1"),
        f"{key}/a/x/": amount("a/x/2", "a/x/y/3"),
        f"{key}/b/": amount("b/4"),
    }


def test_a_deletion_removes_its_range_and_nothing_else(client: Driver, key: str) -> None:
    put_all(client, (f"{key}/{letter}" for letter in "abcd"))
    assert client.outcome("delete_range") == "invalid"
    assert client.outcome("delete_range", start=f"{key}/d", end=f"{key}/b") == "invalid"
    assert [client.call("delete_range", start=f"{key}/b", end=f"{key}/d") for _ in range(2)] == [2, 0]
    assert client.call("list", **below(key)) == [[f"{key}/a", ""], [f"{key}/d", ""]]


def test_a_deletion_needs_the_right_to_write(shared: SecuredCluster, connect: Connect, key: str) -> None:
    reader = connect(shared.add_user(f"reader-{key[:8]}", "read *")["url"])
    assert [reader.outcome(op, **below(key)) for op in ("count", "delete_range")] == ["ok", "denied"]


def test_a_resumed_deletion_keeps_the_keys_that_are_written_after_its_beginning(
    shared: SecuredCluster, client: Driver, connect: Connect, key: str
) -> None:
    put_all(client, (f"{key}/{number}" for number in range(20)), "old")
    token = client.call("begin_deletion", **below(key))
    assert client.call("count", **below(key))[0] == 20
    put_all(client, [f"{key}/0", f"{key}/added"], "new")

    other = connect(shared.url)
    assert other.outcome("resume_deletion", **below(f"{key}/other"), token=token) == "invalid"
    assert other.call("resume_deletion", **below(key), token=token) == 19
    put_all(client, [f"{key}/1"], "new")
    other.call("resume_deletion", **below(key), token=token)
    assert client.call("list", **below(key)) == [[f"{key}/{name}", "new"] for name in ("0", "1", "added")]


def test_a_deletion_whose_response_is_lost_is_in_doubt_and_can_be_resumed(
    proxied: SecuredCluster, connect: Connect
) -> None:
    assert proxied.proxy
    client = connect(proxied.url)
    put_all(client, (f"a/{number}" for number in range(20)))
    token = client.call("begin_deletion", **below("a"))
    with proxied.proxy.losing_responses():
        assert client.outcome("resume_deletion", **below("a"), token=token, timeout=1) == "unknown"
    assert client.call("resume_deletion", **below("a"), token=token) == 20


def test_a_deletion_reports_the_exact_number_although_a_node_is_killed(
    cluster: SecuredCluster, connect: Connect
) -> None:
    key_count = 30_000
    client = connect(cluster.url)
    put_all(client, (f"a/{number}" for number in range(key_count)))
    # The loss of a follower would hardly disturb the deletion.
    cluster.key_led_by(0)
    watch = client.open("watch", prefix="a/1", changes_only=True, keys_only=True)

    deleting = client.start("delete_range", **below("a"))
    assert client.call("next", handle=watch)[0] == "delete"
    cluster.nodes[0].kill()
    assert deleting.result(2 * WAIT_MAX) == key_count
    assert client.call("count", **below("a")) == [0, 0]
