"""Upgrades three secured nodes of the previous release one by one, and rolls them back, under a checked load.

The old programs and libraries are built from git. Run `make test-clients QUICK=1` first, which builds the new libraries.
"""

import json
import re

import pytest

from harness import REPO, WAIT_MAX, CheckedLoad, SecuredCluster, binary, cli, poll, run
from harness.bank import Bank
from harness.driver import DRIVERS, Driver
from harness.releases import PREVIOUS_RELEASE, release


@pytest.fixture(scope="module")
def old():
    old = release(PREVIOUS_RELEASE, with_libraries=True)
    assert old.binary("rushkv").read_bytes() != binary("rushkv").read_bytes()
    return old


def switch(cluster, at, program):
    """Follow docs/operations/upgrade.md for one node."""
    cluster.wait_for("cluster", "restart-check")
    cluster.nodes[at].program = program
    cluster.nodes[at].restart()


def crash(cluster, at):
    cluster.wait_for("cluster", "restart-check")
    cluster.nodes[at].kill()
    cluster.nodes[at].start()
    cluster.nodes[at].await_ready()


def on_node(cluster, node, tool, *words):
    argv = [cluster.tools(tool), "-s", node.socket, "-o", "json", "--timeout", f"{WAIT_MAX}s", *words]
    return run(argv, timeout=5 * WAIT_MAX).stdout


def snapshots_installed(nodes):
    pattern = re.compile(r"^rushkv_raft_snapshots_installed_total (\d+)", re.MULTILINE)
    return sum(int(pattern.search(node.get("/metrics")[1])[1]) for node in nodes)


def transfer_replicas(cluster, program):
    """Move replicas to a new node and back, by snapshots."""
    members = cluster.running()
    installed = snapshots_installed(members)
    guest = cluster.add_node(program=program)
    cluster.ctl("moves", "--watch")
    assert snapshots_installed([guest]) > 0
    cluster.ctl("cluster", "leave", guest.name, "--yes", "--wait")
    guest.stop()
    assert snapshots_installed(members) > installed


def send_each_command(cluster, node, number):
    """Make the changes that the load does not make. Each value differs from those beside it, so that a mix-up shows."""
    name = f"user{number}"
    for words in (
        ["put", f"{name}/plain", "value"],
        ["put", f"{name}/expiring", "value", "--ttl", "1s"],
        ["put", f"{name}/lasting", "value", "--ttl", "2h"],
        ["touch", f"{name}/plain", "3h"],
        ["incr", f"{name}/counter", "7"],
        ["txn", "--then", f"incr {{a}}{name} -10", "--then", f"incr {{b}}{name} 10"],
        ["delete", f"{name}/lasting"],
    ):
        on_node(cluster, node, "rushkv-cli", *words)
    for words in (
        ["user", "add", name, "--allow", f"read {name}/*", "--expires-in", "9d"],
        ["user", "rotate", name, "--grace", "5h"],
        ["user", "allow", name, "--add", "monitor"],
        ["user", "add", f"former{number}", "--allow", "monitor"],
        ["user", "remove", f"former{number}"],
        ["quota", "set", f"{name}/*", f"{number + 1}GiB"],
        ["cluster", "set", f"scrub_interval={number + 2}d", "--yes"],
        ["cluster", "set", "weight", f"node1={number + 5}", "--yes", "--wait"],
        ["node", "drain", "node3"],
        ["node", "undrain", "node3"],
    ):
        on_node(cluster, node, "rushkvctl", *words)


def metadata(cluster, node):
    """Return the parts of the state of group 0 that the commands above change, as one node has applied them."""

    def ask(*words):
        return json.loads(on_node(cluster, node, "rushkvctl", *words))

    return [
        ask("user", "list"),
        ask("cluster", "settings"),
        ask("audit"),
        [(quota["prefix"], quota["limit_bytes"]) for quota in ask("quota", "list")],
        [(member["node"], member["weight"]) for member in ask("node", "list")],
    ]


def check_agreement(cluster):
    cluster.wait_for("cluster", "health")
    cluster.ctl("partition", "check")
    first, *others = cluster.running()
    for node in others:
        poll(
            f"{node.name} has the same metadata", lambda: metadata(cluster, node) == metadata(cluster, first), WAIT_MAX
        )


def test_a_rolling_upgrade_and_its_rollback(old, engine):
    new_server, old_server = binary("rushkv"), old.binary("rushkv")
    with SecuredCluster(3, engine, program=old_server, tools=old.binary) as cluster:
        cluster.wait_for("cluster", "health")
        cluster.cli("put", "before", "the upgrade")
        before = cluster.cli("-o", "json", "get", "before").stdout
        version = cluster.ask("cluster", "info")["cluster_version"]
        # This much leads to a checkpoint, which purges the logs. New replicas then need snapshots.
        cluster.cli("bench", "put", "--value-size=256k", "--count=320", "--keys=64", "--clients=2", "--duration=5m")

        clients = {
            f"{age}-{library}": Driver(library, cluster.url, source)
            for age, source in (("old", old), ("new", None))
            for library in DRIVERS
        }
        with Bank(clients) as bank, CheckedLoad(cluster, "load/", WAIT_MAX, **cluster.files) as load:
            for at in (0, 1):
                switch(cluster, at, new_server)
                bank.await_rounds()
                send_each_command(cluster, cluster.nodes[-at], number=at)
                check_agreement(cluster)
            crash(cluster, 0)
            bank.await_rounds()
            transfer_replicas(cluster, old_server)
            check_agreement(cluster)

            # The old tools and libraries now have only new servers.
            switch(cluster, 2, new_server)
            bank.await_rounds()
            send_each_command(cluster, cluster.nodes[2], number=2)
            key = f"--key-file={cluster.scratch / 'backup.key'}"
            run([old.binary("rushkvctl"), "backup", "generate-key", cluster.scratch / "backup.key"])
            cluster.ctl("backup", "create", cluster.scratch / "backups", key)
            cluster.ctl("backup", "verify", cluster.scratch / "backups", key)

            cluster.cli("export", "--prefix=user2/c", cluster.scratch / "export")
            cluster.cli("delete", "user2/counter")
            cli("-s", cluster.nodes[0].socket, "import", cluster.scratch / "export")
            assert cluster.read("user2/counter") == "7"

            # The old program also has to open a directory that the new one has not closed.
            cluster.tools = binary
            cluster.nodes[2].program = old_server
            crash(cluster, 2)
            bank.await_rounds()
            switch(cluster, 1, old_server)
            transfer_replicas(cluster, new_server)
            switch(cluster, 0, old_server)
            bank.await_rounds()
            print(bank.finish())
            assert not load.finish()["errors"]

        check_agreement(cluster)
        assert cluster.cli("-o", "json", "get", "before").stdout == before
        assert cluster.ask("cluster", "info")["cluster_version"] == version
        # Healing would hide a replica that has come to another result.
        for node in cluster.nodes:
            for log in node.log_paths():
                assert "quarantined" not in log.read_text(errors="replace"), log.name


def test_each_command_and_message_has_the_bytes_of_the_previous_release():
    """A cluster can't show every swap of two fields. The quick tests compare all bytes with snapshots, but a developer
    can accept a changed snapshot."""
    run([REPO / "tests/run", "--tests", "--", "_never_changes"], env={"INSTA_UPDATE": "no"}, timeout=3600)

    def pinned(*commit):
        found = run(["git", "grep", "-h", "-E", "^[0-9a-f]+$", *commit, "--", "*_never_changes.snap"], cwd=REPO)
        return set(found.stdout.split())

    assert pinned(PREVIOUS_RELEASE) - pinned() == set()


def test_no_stored_fixture_was_written_again():
    fixtures = ["--", *(f"tests/fixtures/*.{kind}" for kind in ("tar.gz", "hex", "wal"))]
    changed = ["--diff-filter=MD", "--name-only"]
    assert run(["git", "log", *changed, "--format=", f"{PREVIOUS_RELEASE}..", *fixtures]).stdout == ""
    assert run(["git", "diff", *changed, "HEAD", *fixtures]).stdout == ""
