"""Makes a cluster of the oldest release leave data directories of format 15, and checks what the new program finds in them.

python3 -m harness.format15 DIRECTORY    in tests/; has written tests/fixtures/formats/15
"""

import contextlib
import hashlib
import json
import pathlib
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from .bank import ACCOUNTS, BALANCE, transfer
from .cluster import SecuredCluster
from .commands import WAIT_MAX, free_port, poll, run, temporary_directory
from .driver import Driver, Failure
from .node import Node
from .programs import binary
from .releases import OLDEST_RELEASE, release

NAMES = ("node1", "node2", "node3")
_COMMAND_SECONDS = 20 * WAIT_MAX


def write_site(site: pathlib.Path, engine: str, keys: int) -> None:
    """Fill `site` with the directories of three killed nodes, their secret, and what they have answered.

    The third node lags, and the others have unfinished transactions and changes of users that their engines may lack.
    """
    old = release(OLDEST_RELEASE)
    with SecuredCluster(3, engine, program=old.binary("rushkv"), tools=old.binary) as cluster:
        client = Driver("rust", cluster.url, old)
        with ThreadPoolExecutor(9) as pool, contextlib.closing(client):
            _write_keys(cluster, "early", keys - keys // 100)
            former = cluster.add_user("former", "read *")
            cluster.add_user("team", "read,write team/*", "monitor")
            cluster.ctl("cluster", "set", "scrub_interval=7d", "--yes")
            for name in ACCOUNTS:
                client.call("put", key=name, value=str(BALANCE))
            # Only a stop makes sled keep all of this.
            cluster.nodes[1].restart()
            cluster.wait_for("cluster", "health")
            cluster.nodes[2].kill()
            _write_keys(cluster, "late", keys // 100)
            digest = _digest(cluster.nodes[0], old.binary)

            load = [pool.submit(_repeat, lambda: transfer(client)) for _ in range(8)]
            counting = pool.submit(_repeat, lambda: client.call("add", key="bank/counter"))
            # The logs then have hashes of replicas with intents.
            for _ in range(10):
                cluster.ctl("partition", "check", ok=(0, 5))
            cluster.ctl("user", "remove", "former")
            cluster.ctl("user", "rotate", "team", "--grace=0")
            cluster.ctl("cluster", "set", "replace_after=45m", "--yes")
            answers = {"digest": digest, "url": cluster.url, "removed_url": former["url"]}
            answers |= {"users": cluster.ask("user", "list"), "settings": cluster.ask("cluster", "settings")}
            time.sleep(0.2)
            for node in cluster.running():
                node.process.kill()
            cluster.kill_all()
        answers["counted"] = counting.result()
        assert sum(transfers.result() for transfers in load) > 0
        for node in cluster.nodes:
            (node.data / "admin.sock").unlink()
            copy(node.data, site / node.name / "data")
        shutil.copy(cluster.scratch / "secret", site)
        (site / "answers.json").write_text(json.dumps(answers, indent=1))


def copy(source: pathlib.Path, target: pathlib.Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    run(["cp", "--archive", "--sparse=always", source, target], timeout=_COMMAND_SECONDS)


@contextlib.contextmanager
def nodes_of(site: pathlib.Path, engine: str, count: int = 3) -> Iterator[list[Node]]:
    """Yield the nodes of a site with the new program and with new addresses. They are not started."""
    ports = [free_port() for _ in range(count)]
    peers = "peers=" + ",".join(f"127.0.0.1:{port}" for port in ports)
    settings = (engine, peers, f"security.secret_file={site / 'secret'}")
    nodes = [Node(site / name, *settings, name=name, port=port) for name, port in zip(NAMES, ports)]
    try:
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def check_health(nodes: list[Node]) -> None:
    """Start the nodes, and check that all replicas agree."""
    for node in nodes:
        if not node.is_running():
            node.start()
    for node in nodes:
        node.await_ready(_COMMAND_SECONDS)
    poll("the cluster is healthy", lambda: _ctl(nodes[0], "cluster", "health", ok=None).returncode == 0, 5 * WAIT_MAX)
    _ctl(nodes[0], "partition", "check")

    def epoch(node: Node) -> list[str]:
        return [line for line in node.get("/metrics")[1].splitlines() if line.startswith("rushkv_cluster_epoch ")]

    poll("the nodes have the same epoch", lambda: all(epoch(node) == epoch(nodes[0]) != [] for node in nodes), WAIT_MAX)


def check_site(site: pathlib.Path, nodes: list[Node]) -> None:
    """Start the nodes, and compare their answers with those of the old ones."""
    answers = json.loads((site / "answers.json").read_text())
    check_health(nodes)
    assert _digest(nodes[2], binary) == answers["digest"]
    for node in nodes:
        assert "quarantined" not in node.log_path.read_text(errors="replace"), node.log()
        _assert_contains(json.loads(_ctl(node, "user", "list").stdout), answers["users"])
        _assert_contains(json.loads(_ctl(node, "cluster", "settings").stdout), answers["settings"])

    def cli(url: str, *words: str, ok: tuple[int, ...] = (0,)) -> str:
        token, rest = url.split("@")
        env = {"RUSHKV_URL": f"{token}@{nodes[2].address}/{rest.split('/', 1)[1]}"}
        return str(run([binary("rushkv-cli"), f"--timeout={WAIT_MAX}s", *words], env=env, ok=ok).stdout)

    cli(answers["removed_url"], "get", "bank/counter", ok=(2,))
    # The last addition had no response.
    assert int(cli(answers["url"], "get", "bank/counter")) - answers["counted"] in (0, 1)
    # This waits for the old transactions, which have locked the accounts.
    cli(answers["url"], "txn", *(f"--then=incr {name} 1" for name in ACCOUNTS))
    assert sum(int(cli(answers["url"], "get", name)) for name in ACCOUNTS) == (BALANCE + 1) * len(ACCOUNTS)


def _write_keys(cluster: SecuredCluster, prefix: str, count: int) -> None:
    path = cluster.scratch / "keys.jsonl"
    with path.open("w") as file:
        for number in range(count):
            record: dict[str, object] = {"key": f"keys/{prefix}/{number}", "value": f"{number} " * (number % 20)}
            if number % 7 == 0:
                # The fixtures must not expire.
                record["ttl_ms"] = 10 * 365 * 24 * 3600 * 1000
            print(json.dumps(record), file=file)
    cluster.cli("import", path, timeout=_COMMAND_SECONDS)
    cluster.cli("put", f"keys/{prefix}/1", "x" * 100_000)
    cluster.cli("delete", f"keys/{prefix}/2")
    cluster.cli("touch", f"keys/{prefix}/3", "3650d")


def _repeat(call: Callable[[], object]) -> int:
    """Return how many calls have succeeded before the first one that fails."""
    count = 0
    with contextlib.suppress(Failure, EOFError, OSError):
        while True:
            call()
            count += 1
    return count


def _ctl(node: Node, *words: str, ok: tuple[int, ...] | None = (0,)) -> Any:
    argv = [binary("rushkvctl"), "-s", node.socket, "-o", "json", f"--timeout={WAIT_MAX}s", *words]
    return run(argv, ok=ok, timeout=2 * WAIT_MAX)


def _digest(node: Node, tools: Callable[[str], pathlib.Path]) -> list[object]:
    """Return the number of keys, and a hash of their values, ETags, versions, revisions and days to live."""
    argv = [tools("rushkv-cli"), "-s", node.socket, "-o", "json", f"--timeout={WAIT_MAX}s", "scan", "keys/"]
    lines = run(argv, timeout=_COMMAND_SECONDS).stdout.splitlines()
    digest = hashlib.sha256()
    for record in map(json.loads, lines):
        fields = [record[name] for name in ("key", "value", "etag", "version", "create_revision", "mod_revision")]
        digest.update(json.dumps([*fields, round((record.get("ttl_ms") or 0) / (24 * 3600 * 1000))]).encode())
    return [len(lines), digest.hexdigest()]


def _assert_contains(present: Any, released: Any) -> None:
    """Compare two values of JSON. Objects may have gained fields."""
    if isinstance(released, dict):
        for name, value in released.items():
            _assert_contains(present[name], value)
    elif isinstance(released, list):
        for pair in zip(present, released, strict=True):
            _assert_contains(*pair)
    else:
        assert present == released, f"{present!r} was {released!r}"


def _write_fixtures(directory: pathlib.Path) -> None:
    for engine in ("fjall", "sled"):
        archive = directory.resolve() / f"{engine}.tar.gz"
        if archive.exists():
            sys.exit(f"{archive} exists; the fixtures of a format are never written again")
        with temporary_directory() as site:
            write_site(site, f"storage.engine={engine}", keys=500)
            run(["tar", "--create", "--gzip", "--sparse", "--owner=0", "--group=0", f"--file={archive}", "."], cwd=site)


if __name__ == "__main__":
    _write_fixtures(pathlib.Path(sys.argv[1]))
