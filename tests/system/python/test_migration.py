"""Starts the new program on the data directories of a killed cluster with format 15.

Most tests use tests/fixtures/formats/15. Those at the end build the old release from git. RUSHKV_LONG_KEYS replaces the million.
"""

import contextlib
import os
import random
import shutil
import signal
import tempfile
import time

import pytest

from harness import REPO, WAIT_MAX, SecuredCluster, binary, poll, run
from harness.format15 import check_health, check_site, copy, nodes_of, write_site
from harness.releases import OLDEST_RELEASE, release

KEYS = int(os.environ.get("RUSHKV_LONG_KEYS", 1_000_000))
KILLS = 20
ENDED = "data directory migrated"
CRASH_POINTS = ("staged", "committed", "log-removed", "log-replaced", "records-written", "finished")


@pytest.fixture
def site(scratch, engine):
    archive = REPO / f"tests/fixtures/formats/15/{engine.split('=')[1]}.tar.gz"
    run(["tar", "--extract", "--no-same-owner", "--file", archive], cwd=scratch)
    return scratch


def format_of(node):
    return int((node.data / "VERSION").read_text().split("format = ")[1].split()[0])


def exit_code(node):
    node.start()
    return node.process.wait(WAIT_MAX)


def test_a_killed_cluster_opens_whole(site, engine):
    with nodes_of(site, engine) as nodes:
        check_site(site, nodes)
        for node in nodes:
            assert format_of(node) == 19 and not (node.data / "migration.rushkv").exists()
            assert "migrating log entries done=" in node.log_path.read_text()


def test_a_migration_survives_a_kill_at_each_step(site, engine):
    with nodes_of(site, engine) as nodes:
        # Each of these nodes finishes another part of the migration twice.
        for node, points in zip(nodes, (CRASH_POINTS, CRASH_POINTS[::2], CRASH_POINTS[1::2])):
            for point in points:
                node.prefix = lambda _: ["env", f"RUSHKV_CRASH_AT=migration.{point}"]
                assert exit_code(node) == -signal.SIGKILL, node.log()
            node.prefix = lambda _: []
        check_site(site, nodes)


@contextlib.contextmanager
def on_a_small_disk(node):
    image, original = node.home / "disk.img", node.data.rename(node.home / "original")
    run(["mkfs.ext4", "-q", "-m", "0", image, "1G"])
    node.data.mkdir()
    run(["mount", "-o", "loop", image, node.data])
    try:
        copy(f"{original}/.", node.data)
        yield
    finally:
        node.kill()
        run(["umount", "--lazy", node.data])


def test_a_migration_survives_a_full_disk(as_root, site, engine):
    with nodes_of(site, engine) as nodes, on_a_small_disk(node := nodes[0]):
        ballast = node.data / "ballast"

        def leave_free(size):
            ballast.unlink(missing_ok=True)
            run(["sync", "--file-system", node.data])
            run(["fallocate", "--length", shutil.disk_usage(node.data).free - size - 8192, ballast])

        # The disk is full at each stage before the commit, and then after it.
        node.prefix = lambda _: ["env", "RUSHKV_CRASH_AT=migration.committed"]
        failures = 0
        for mib in (0, 1, 2, 4, 6, 8, 12, 16, 32, 64, 128, 256):
            leave_free(mib << 20)
            if exit_code(node) == -signal.SIGKILL:
                break
            failures += 1
            assert "is full" in node.log() and format_of(node) == 15, node.log()
            assert not (node.data / "migration.rushkv/wal").exists()
        assert failures >= 3 and format_of(node) != 15
        leave_free(0)
        node.prefix = lambda _: ["env", "RUSHKV_CRASH_AT=migration.finished"]
        assert exit_code(node) == -signal.SIGKILL or "is full" in node.log(), node.log()

        ballast.unlink()
        node.prefix = lambda _: []
        check_site(site, nodes)


@pytest.mark.parametrize("name", ["wal", "records"])
def test_a_lost_part_of_a_migration_is_named(site, engine, name):
    with nodes_of(site, engine) as nodes:
        node = nodes[0]
        node.prefix = lambda _: ["env", "RUSHKV_CRASH_AT=migration.committed"]
        assert exit_code(node) == -signal.SIGKILL
        path = node.data / "migration.rushkv" / name
        path.rename(site / name)
        assert exit_code(node) == 1 and f"{path}: it is missing" in node.log(), node.log()
        (site / name).rename(path)
        node.prefix = lambda _: ["env", "RUSHKV_CRASH_AT=migration.finished"]
        assert exit_code(node) == -signal.SIGKILL and format_of(node) == 19


def test_a_log_on_another_disk_is_refused_before_any_change(site, engine):
    with nodes_of(site, engine) as (node, *_), tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        (node.data / "wal").symlink_to(shutil.move(node.data / "wal", other))
        assert exit_code(node) == 1 and "on another file system" in node.log() and format_of(node) == 15


def test_offline_tools_ask_for_a_migration(site):
    refused = run([binary("rushkv"), "recover", "inspect", site / "node1/data"], ok=(1,))
    assert "has format 15; start the node once" in refused.stderr


def migrate(node, seconds):
    """Kill a node after it has migrated for some time. Return how long the migration took, or None if it did not end."""

    def has_logged(text):
        assert node.is_running(), node.log()
        return text in node.log_path.read_text(errors="replace")

    node.start()
    poll("the node starts", lambda: has_logged("starting rushkv"), WAIT_MAX, 0.002)
    start = time.monotonic()
    while time.monotonic() < start + seconds and not has_logged(ENDED):
        time.sleep(0.002)
    node.kill()
    return time.monotonic() - start if ENDED in node.log_path.read_text(errors="replace") else None


def test_a_million_keys_survive_kills_at_random_moments(scratch, engine):
    write_site(scratch / "old", engine, KEYS)
    copy(scratch / "old", scratch / "timed")
    with nodes_of(scratch / "timed", engine) as nodes:
        durations = [migrate(node, 10 * WAIT_MAX) for node in nodes]
    print(f"the migrations took {durations} s")
    shutil.rmtree(scratch / "timed")

    kills = 0
    while kills < KILLS:
        site = scratch / "new"
        copy(scratch / "old", site)
        with nodes_of(site, engine) as nodes:
            for node, duration in zip(nodes, durations):
                for _ in range(KILLS // 3 + 1):
                    if format_of(node) == 19:
                        break
                    migrate(node, random.uniform(0, duration))
                    kills += format_of(node) != 19
            check_site(site, nodes)
        shutil.rmtree(site)
    print(f"{kills} kills")


def test_old_nodes_that_still_run_do_no_harm(engine):
    old = release(OLDEST_RELEASE)
    with SecuredCluster(3, engine, program=old.binary("rushkv"), tools=old.binary) as cluster:
        first, *others = cluster.nodes
        first.stop()
        first.program = binary("rushkv")
        first.start()
        poll("the node has migrated", lambda: format_of(first) == 19, WAIT_MAX)
        for number in range(20):
            cluster.cli("txn", "--then=incr {a} 1", "--then=incr {b} 1", "--then=incr {c} 1")
            cluster.add_user(f"user{number}", "monitor")
            time.sleep(0.5)
        assert first.is_running() and first.get("/readyz")[0] != 200
        assert "release is too old" in first.log_path.read_text()

        cluster.tools = binary
        for node in others:
            node.program = binary("rushkv")
            node.restart()
        cluster.wait_for("cluster", "health")
        cluster.ctl("partition", "check")
        assert [cluster.read(f"{{{tag}}}") for tag in "abc"] == ["20"] * 3


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("seconds", [0, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6])
def test_old_nodes_that_were_killed_in_their_bootstrap_finish_it(scratch, engine, count, seconds):
    old = release(OLDEST_RELEASE)
    run([old.binary("rushkvctl"), "secret", "generate", scratch / "secret"])
    with nodes_of(scratch, engine, count) as nodes:
        for node in nodes:
            node.program = old.binary("rushkv")
            node.start()
        poll("the bootstrap begins", lambda: (nodes[-1].data / "BOOTSTRAP").exists(), WAIT_MAX, 0.002)
        time.sleep(seconds)
        for node in nodes:
            node.kill()
            node.program = binary("rushkv")
        check_health(nodes)
