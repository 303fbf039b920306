"""A token file or the rights of a user change while the client runs."""

import pathlib
import re
from collections.abc import Callable

import pytest

from harness import SLACK, WAIT_MAX, SecuredCluster, poll
from harness.driver import Driver


@pytest.fixture
def token_file(shared, key, tmp_path):
    """The token of a new user, whose name is `key`."""
    (tmp_path / "token").write_text(shared.add_user(key, "read,write *")["token"])
    return tmp_path / "token"


@pytest.fixture
def client(shared, connect, token_file):
    return connect(re.sub(r"//.*@", "//", shared.url), RUSHKV_TOKEN_FILE=str(token_file))


def test_locks_watches_and_writes_outlast_their_token(shared, client, token_file, key):
    lock = client.open("lock", key=f"{key}/lock", ttl=6 * SLACK)
    watch = client.open("watch", prefix=f"{key}/count")
    for turn in range(2):
        old = token_file.read_text()
        token_file.write_text(shared.ask("user", "rotate", key, "--keep")["token"])
        additions = [client.start("add", key=f"{key}/count") for _ in range(10)]
        shared.ctl("user", "revoke", key, old)
        additions += [client.start("add", key=f"{key}/count") for _ in range(10)]
        sums = list(range(20 * turn + 1, 20 * turn + 21))
        assert sorted(addition.result() for addition in additions) == sums
        while client.call("next", handle=watch)[2] != str(sums[-1]):
            pass
    assert client.outcome("close", handle=lock) == "ok"
    assert shared.read(f"{key}/lock") is None


def test_only_a_valid_token_of_the_same_user_helps(shared, client, token_file, key):
    watch = client.open("watch", prefix=key)
    token_file.write_text(shared.token)
    new = shared.ask("user", "rotate", key, "--grace=0")["token"]
    assert client.outcome("next", handle=watch) == "denied"
    token_file.unlink()
    assert client.outcome("add", key=key) == "denied"
    token_file.write_text(new)
    assert client.call("add", key=key) == 1


class Service:
    """A client with a live map and a registration, whose user `key` loses its access for a while."""

    def __init__(self, cluster: SecuredCluster, client: Driver, key: str) -> None:
        self.cluster, self.client, self.key = cluster, client, key
        self.config = client.open("live_map", prefix=f"{key}/config")
        self.registration = client.open("register", key=f"{key}/me", value="here", ttl=1.5 * SLACK)
        self.outages = 0

    def warnings(self, task: str) -> int:
        return sum(line.startswith("background task has failed") and task in line for line in self.client.call("logs"))

    def recovers(self, restore_access: Callable[[], object]) -> None:
        self.outages += 1
        key, value = f"{self.key}/config", str(self.outages)
        for task in ("updating a live map", "renewing a lock or a registration"):
            poll(f"the log warns of {task}", lambda task=task: self.warnings(task) >= self.outages, WAIT_MAX)
        self.cluster.cli("put", key, value)
        self.cluster.cli("delete", f"{self.key}/me", ok=(0, 3))
        restore_access()
        poll("the map catches up", lambda: self.client.call("lookup", handle=self.config, key=key) == value, WAIT_MAX)
        poll("the key is registered again", lambda: self.cluster.read(f"{self.key}/me") == "here", WAIT_MAX)
        assert self.warnings("updating a live map") == self.outages


def test_the_token_file_comes_late(shared: SecuredCluster, client: Driver, token_file: pathlib.Path, key: str) -> None:
    service = Service(shared, client, key)
    new = shared.ask("user", "rotate", key, "--grace=0")["token"]
    service.recovers(lambda: token_file.write_text(new))


def test_rights_are_removed_and_given_back(shared: SecuredCluster, client: Driver, key: str) -> None:
    service = Service(shared, client, key)
    for _ in range(2):
        shared.ctl("user", "allow", key, "--none")
        service.recovers(lambda: shared.ctl("user", "allow", key, "read,write *"))


def test_a_live_map_without_rights_does_not_start(
    shared: SecuredCluster, connect: Callable[..., Driver], key: str
) -> None:
    client = connect(shared.add_user(key, f"read {key}/*")["url"])
    assert client.outcome("live_map", handle=0, prefix="") == "denied"
