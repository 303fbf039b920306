"""Runs the examples of the documents and of `examples/`."""

import json
import os
import re
import subprocess
import sys
import threading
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


def test_the_equals_of_atomic_reads_see_whole_transactions(kv, key):
    keys, is_over = [f"{key}/{number}" for number in range(8)], threading.Event()
    kv.batch(rushkv.Put(name, 0) for name in keys)

    def call_for(page, command):
        rows = (REPO / f"docs/guides/{page}.md").read_text(encoding="utf-8").splitlines()
        code = re.search(r"`(kv\..*?)`", next(row for row in rows if row.startswith(f"| `{command}`")))[1]
        return eval(code, {"kv": kv, "keys": keys, "prefix": key, "Get": rushkv.Get})

    def transfer():
        while not is_over.is_set():
            kv.txn(then=[rushkv.Add(name, (1, -1)[at < 4]) for at, name in enumerate(keys)])

    writer = threading.Thread(target=transfer)
    writer.start()
    try:
        for _ in range(30):
            for records in call_for("coming-from-redis", "MGET"), call_for("coming-from-etcd", "get --prefix"):
                values = [int(record.value) for record in records]
                assert (len(values), sum(values)) == (8, 0)
    finally:
        is_over.set()
        writer.join()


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
