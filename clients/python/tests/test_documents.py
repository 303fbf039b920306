"""Runs the examples of the documents and of `examples/`."""

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request

import pytest

import rushkv
from harness import REPO, WAIT_MAX, poll, run


def python_of(page):
    return "\n".join(re.findall(r"```python\n(.*?)```", (REPO / page).read_text(encoding="utf-8"), re.S))


@pytest.mark.parametrize("page", ["README.md", "clients/python/README.md"])
def test_the_examples_of_a_page_run(proxied, page):
    assert "connect()" in python_of(page)
    run([sys.executable, "-c", python_of(page)], env={"RUSHKV_URL": proxied.url}, timeout=WAIT_MAX)


def test_the_types_are_right(tmp_path):
    (tmp_path / "readme.py").write_text(python_of("clients/python/README.md"), encoding="utf-8")
    files = [
        REPO / "clients/python/python/rushkv",
        REPO / "examples/service/service.py",
        REPO / "examples/job_queue.py",
        "readme.py",
    ]
    run([sys.executable, "-m", "mypy", "--strict", *files], cwd=tmp_path, timeout=5 * WAIT_MAX)


def post(address, path, **form):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = direct.open(f"http://{address}{path}", urllib.parse.urlencode(form).encode(), WAIT_MAX)
    except urllib.error.HTTPError as error:
        return error.code
    return json.load(response)


def test_the_service_survives_the_kill_of_a_node(cluster):
    argv, env = [sys.executable, REPO / "examples/service/service.py", "0"], {**os.environ, "RUSHKV_URL": cluster.url}
    processes = [
        subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) for _ in range(2)
    ]
    try:
        instances = {process.stdout.readline().split()[-1]: process for process in processes}
        first, second = instances
        alice = post(first, "/sign-up", email="a@example.com")
        assert post(second, "/sign-up", email="a@example.com") == 409
        bob = post(second, "/sign-up", email="b@example.com")
        for number in range(20):
            if number == 5:
                cluster.nodes[0].kill()
            assert post((first, second)[number % 2], "/transfer", to="b@example.com", amount=5, **alice) == {"sent": 5}
        assert post(first, "/transfer", to="b@example.com", amount=1, **alice) == 409
        assert post(first, "/balance", **bob) == {"balance": 200}

        rushkv.connect(cluster.url, timeout=WAIT_MAX).put("bank/config/bonus", 7)
        leader = poll("there is a leader", lambda: post(first, "/status")["leader"], WAIT_MAX)
        instances.pop(leader).terminate()
        (other,) = instances
        expected = {"leader": other, "instances": [other], "users": 2}
        poll("the other instance leads", lambda: post(other, "/status") == expected, WAIT_MAX)
        assert post(other, "/balance", **post(other, "/sign-up", email="c@example.com")) == {"balance": 7}
    finally:
        for process in processes:
            process.kill()
            process.wait()
