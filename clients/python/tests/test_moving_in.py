"""Moves data from real servers of etcd and Redis, with the commands of their pages."""

import contextlib
import os
import re
import subprocess
import sys

import rushkv
from harness import REPO, WAIT_MAX, binary, free_port, poll, run


@contextlib.contextmanager
def server(*argv, cwd):
    process = subprocess.Popen(argv, cwd=cwd, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def test_from_etcd(proxied, tmp_path):
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    urls = [f"--{kind}-client-urls={client}" for kind in ("listen", "advertise")]
    urls += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"]
    env = {
        "ETCDCTL_ENDPOINTS": client,
        "RUSHKV_URL": proxied.url,
        "PATH": f"{binary('rushkv-cli').parent}:{os.environ['PATH']}",
    }
    page = (REPO / "docs/guides/coming-from-etcd.md").read_text(encoding="utf-8")
    first, second = (["bash", "-ec", commands] for commands in re.findall(r"```bash\n(.*?)```", page, re.S))
    kv = rushkv.connect(proxied.url, timeout=WAIT_MAX)
    with server("etcd", *urls, cwd=tmp_path):
        poll("etcd serves", lambda: run(["etcdctl", "put", "text", "é"], env=env, ok=None).returncode == 0, WAIT_MAX)
        fill = r"""etcdctl put empty ''; printf '\377\0\n' | etcdctl put $'\xff'; head -c 1200000 /dev/zero | etcdctl put large
            etcdctl put leased x --lease "$(etcdctl lease grant 600 | cut -d ' ' -f 2)" """
        run(["bash", "-ec", fill], env=env)
        run(["bash", "-ec", "etcdctl get nothing -w json | rushkv-cli import --format etcd -"], env=env)
        for mistake, hint in [
            ("etcdctl get text --keys-only -w json | rushkv-cli import --format etcd -", "--allow-empty-values"),
            ("etcdctl member list -w json | rushkv-cli import --format etcd -", "members"),
            ("etcdctl get text -w json | rushkv-cli import -", "--format etcd"),
        ]:
            assert hint in run(["bash", "-c", mistake], env=env, ok=(2,)).stderr
        refused = run(first, env=env, cwd=tmp_path, ok=(2,)).stderr
    assert (
        "leased: it has a lease" in refused and "large: the value is 1200000 bytes" in refused and list(kv.scan()) == []
    )
    run(second, env=env, cwd=tmp_path)
    assert [record[:2] for record in kv.scan()] == [(b"empty", b""), (b"text", "é".encode()), (b"\xff", b"\xff\0\n")]


def test_from_redis(proxied, tmp_path):
    import redis

    port = free_port()
    source, kv = redis.Redis("127.0.0.1", port), rushkv.connect(proxied.url, timeout=WAIT_MAX)
    strings = {b"%d" % number: b"%d" % number for number in range(5000)} | {
        b"\xff": b"",
        **{b"big%d" % it: bytes(2**20) for it in range(5)},
    }
    with server("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", cwd=tmp_path):
        poll("Redis serves", lambda: run(["redis-cli", "-p", port, "ping"], ok=None).stdout == "PONG\n", WAIT_MAX)
        source.mset(strings | {b"": b"no key", b"huge": bytes(2**20 + 1)})
        source.expire("7", 1000)
        source.hset("hash", "field", "value")
        source.set("timestamp as ttl", "x", ex=1_800_000_000_000)
        source.execute_command("ACL SETUSER reader on >word ~* +@read +@connection")
        argv = [sys.executable, "examples/copy_from_redis.py", f"redis://reader:word@127.0.0.1:{port}/0"]
        done = run(argv, env={"RUSHKV_URL": proxied.url}, ok=(3,), timeout=2 * WAIT_MAX)
    left_out = ["(expires in more than 1000 years): 1", "(hash): 1", "(wrong size): 2"]
    assert done.stdout.splitlines() == ["copied: 5006", *(f"left out {kind}" for kind in left_out)]
    assert "timestamp as ttl" in done.stderr
    assert {record.key: record.value for record in kv.scan()} == strings
    assert 500 < kv.get_record("7").ttl <= 1001 and kv.get_record("8").ttl is None and kv.add("8") == 9


def test_from_all_shards_of_a_redis_cluster(proxied, tmp_path):
    import redis

    # The port of a node, and that of its bus.
    ports = [(free_port(), free_port()) for _ in range(2)]
    nodes = [redis.Redis("127.0.0.1", port) for port, _ in ports]
    argv = [sys.executable, "examples/copy_from_redis.py", f"redis://reader:word@127.0.0.1:{ports[0][0]}/0"]

    def says(port, words, text):
        return lambda: text in run(["redis-cli", "-p", port, *words], ok=None).stdout

    with contextlib.ExitStack() as stack:
        for node, (port, bus), slots in zip(nodes, ports, [(0, 8191), (8192, 16383)], strict=True):
            flags = f"--port {port} --cluster-port {bus} --cluster-enabled yes --cluster-config-file {port}.conf"
            stack.enter_context(server("redis-server", "--bind", "127.0.0.1", *flags.split(), cwd=tmp_path))
            poll("Redis serves", says(port, ["ping"], "PONG"), WAIT_MAX)
            node.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
            node.execute_command("ACL SETUSER reader on >word ~* +@read +@connection")
        nodes[0].execute_command("CLUSTER", "MEET", "127.0.0.1", *ports[1])
        for port, _ in ports:
            poll("the cluster serves", says(port, ["cluster", "info"], "cluster_state:ok"), WAIT_MAX)
        # These keys have the slots 3300 and 15495.
        nodes[0].set("b", "first")
        nodes[1].set("a", "second")
        assert "+cluster|slots" in run(argv, env={"RUSHKV_URL": proxied.url}, ok=(1,)).stderr
        nodes[0].execute_command("ACL SETUSER reader +cluster|slots")
        assert run(argv, env={"RUSHKV_URL": proxied.url}).stdout == "copied: 2\n"
    assert rushkv.connect(proxied.url, timeout=WAIT_MAX).get_many(["a", "b"]) == [b"second", b"first"]
