"""The node and the fixtures for the tests of applications."""

import signal
import socket
import subprocess
import sys

import pytest

from harness import WAIT_MAX, binary, poll, run
from rushkv.testing import Node

TESTS = """
import rushkv
from django.conf import settings
from django.core.cache import cache

settings.configure(CACHES={"default": {"BACKEND": "rushkv.django.Cache"}})
early = rushkv.connect().with_timeout(60)

def test_clients_from_the_import(rushkv_client):
    early.put("visits", 7)
    cache.set("visits", 7)
    assert len(list(rushkv_client.scan())) == 2

def test_first(rushkv_client):
    assert rushkv_client.add("visits") == 1 and rushkv.connect().add("visits") == 2

def test_second(rushkv_node):
    assert rushkv.connect(rushkv_node.url).add("visits") == 1
"""


@pytest.fixture(autouse=True)
def programs(monkeypatch):
    monkeypatch.setenv("RUSHKV_BIN", str(binary("rushkv").parent))


def test_each_test_starts_without_keys_and_reaches_no_other_cluster(shared, tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS, encoding="utf-8")
    env = {"RUSHKV_BIN": str(binary("rushkv").parent), "RUSHKV_URL": shared.url, "RUSHKV__ADDR": "192.0.2.1:1"}
    assert "3 passed" in run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, timeout=2 * WAIT_MAX).stdout
    assert shared.read("visits") is None


def test_a_node_that_does_not_start_says_why(monkeypatch, tmp_path):
    with pytest.raises(RuntimeError, match="storage.engine"):
        Node("storage.engine=none")
    monkeypatch.setenv("RUSHKV_BIN", str(tmp_path))
    with pytest.raises(FileNotFoundError, match="RUSHKV_BIN"):
        Node()


def test_a_node_ends_with_tests_that_are_killed():
    code = "from rushkv.testing import Node; node = Node(); print(node.url, flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as tests:
        host, port = tests.stdout.readline().split(":")

        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex((host, int(port))) == 0

        assert is_listening()
        tests.send_signal(signal.SIGKILL)
    poll("the node has ended", lambda: not is_listening(), WAIT_MAX)
