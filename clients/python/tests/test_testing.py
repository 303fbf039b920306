"""The node and the fixtures for the tests of applications."""

import re
import signal
import socket
import subprocess
import sys

import pytest

from harness import REPO, WAIT_MAX, binary, poll, run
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


# Each function or fixture with `wipe` runs outside of the test that uses the node.
CLEANING_TESTS = """
import atexit, os, subprocess, sys, threading, pytest, rushkv
kv, REAL = rushkv.connect(timeout=TIMEOUT), os.environ["RUSHKV_URL"]

def wipe():
    kv.delete("orders/1")

@pytest.fixture(scope="session", autouse=True)
def around_the_session():
    wipe(); yield; wipe()

@pytest.fixture(autouse=True)
def around_each_test():
    wipe(); kv.put("seed", ""); yield; wipe()

def test_without_the_fixture():
    atexit.register(wipe)
    threading.Timer(0.5, wipe).start()

def test_with_a_file_of_variables(rushkv_node):
    assert kv.exists("seed")
    os.environ.setdefault("RUSHKV_URL", REAL)
    subprocess.run([sys.executable, "-c", "import rushkv; rushkv.connect().delete('orders/1')"], check=True)
    os.environ["RUSHKV_URL"] = REAL
    rushkv.connect().delete("orders/1")
"""


@pytest.fixture(autouse=True)
def programs(monkeypatch):
    monkeypatch.setenv("RUSHKV_BIN", str(binary("rushkv").parent))


def test_each_test_starts_without_keys_and_reaches_no_other_cluster(shared, tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS, encoding="utf-8")
    env = {"RUSHKV_BIN": str(binary("rushkv").parent), "RUSHKV_URL": shared.url, "RUSHKV__ADDR": "192.0.2.1:1"}
    assert "3 passed" in run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, timeout=2 * WAIT_MAX).stdout
    assert shared.read("visits") is None


@pytest.mark.parametrize("has_program", [True, False])
def test_no_clean_up_reaches_the_cluster_of_the_environment(shared, kv, tmp_path, has_program):
    kv.put("orders/1", "real")
    tests = CLEANING_TESTS.replace("TIMEOUT", str(WAIT_MAX if has_program else 0.1))
    (tmp_path / "test_app.py").write_text(tests, encoding="utf-8")
    env = {"RUSHKV_BIN": str(binary("rushkv").parent if has_program else tmp_path), "RUSHKV_URL": shared.url}
    done = run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, timeout=2 * WAIT_MAX, ok=None)
    assert ("2 passed" if has_program else "2 errors") in done.stdout and kv.exists("orders/1")
    assert not (has_program and done.stderr)


def test_the_runner_of_the_guide_gives_django_a_node(shared, kv, tmp_path):
    page = (REPO / "docs/guides/django.md").read_text(encoding="utf-8")
    files = {
        "runner.py": re.findall(r"```python\n(.*?)```", page, re.S)[-1],
        "config.py": "CACHES = {'default': {'BACKEND': 'rushkv.django.Cache'}}; TEST_RUNNER = 'runner.Runner'",
        "tests.py": "import unittest; from django.core.cache import cache\n"
        "class Tests(unittest.TestCase):\n def test(self): cache.clear()",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    kv.put("django/cache/:1:order", "real")
    env = {"RUSHKV_BIN": str(binary("rushkv").parent), "RUSHKV_URL": shared.url, "DJANGO_SETTINGS_MODULE": "config"}
    done = run([sys.executable, "-m", "django", "test"], cwd=tmp_path, env=env, timeout=2 * WAIT_MAX)
    assert "Ran 1 test" in done.stderr and kv.exists("django/cache/:1:order")


def test_the_tools_use_the_node_of_the_tests(shared):
    code = f"""if True:
        import rushkv.testing, subprocess
        with rushkv.testing.Node() as node:
            node.make_default()
            subprocess.run([{str(binary("rushkv-cli"))!r}, "put", "color", "blue"], check=True)
            assert rushkv.connect(node.url).exists("color")
    """
    run([sys.executable, "-c", code], env={"RUSHKV_URL": shared.url, **shared.files}, timeout=2 * WAIT_MAX)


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
