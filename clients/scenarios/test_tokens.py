"""A token file changes while the client runs."""

import re

import pytest

from harness import SLACK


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
