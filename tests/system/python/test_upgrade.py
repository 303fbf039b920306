"""Tests a rolling upgrade: three nodes are restarted one by one with the next release, under a checked load.

There is no next release yet. A development build stands in for it: it supports one more cluster version, which writes to
keys that start with `next-release` need.
"""

import os
import pathlib
import shlex

import pytest

from harness import REPO, CheckedLoad, Cluster, binary, poll, run

BUILD_SECONDS = 1800


@pytest.fixture
def next_daemon(scratch):
    """Return a daemon that acts as the next release."""
    daemon = binary("rushkv")
    # Only a development build has crash points.
    if b"RUSHKV_CRASH_AT" not in daemon.read_bytes():
        target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target"))
        # As in the Makefile, the example makes cargo enable the test hooks.
        build = ["build", "--locked", "--example", "quickstart", "--bin", "rushkv"]
        build += os.environ.get("RUSHKV_CARGO_FLAGS", "").split()
        run([os.environ.get("CARGO", "cargo"), *build], timeout=BUILD_SECONDS, cwd=REPO)
        daemon = target / "debug/rushkv"
    program = pathlib.Path(scratch) / "next"
    program.write_text(f'#!/bin/sh\nRUSHKV_NEXT_RELEASE=1 exec {shlex.quote(str(daemon))} "$@"\n', encoding="utf-8")
    program.chmod(0o755)
    return program


def restart(cluster, at, program):
    cluster.nodes[at].program = program
    cluster.nodes[at].restart()
    cluster.wait_for("cluster", "health", seconds=60)


def version(cluster):
    return cluster.ask("cluster", "info")["cluster_version"]


def has_new_feature(cluster):
    """Send a put that needs the next cluster version to the first node. Return whether it succeeds."""
    return cluster.nodes[0].cli("put", "next-release", "v", ok=(0, 4)).returncode == 0


def test_a_rolling_upgrade(next_daemon):
    current = binary("rushkv")
    # The nodes listen on all interfaces, like those on separate machines.
    with Cluster(3, "security.insecure=true", host="0.0.0.0") as cluster, CheckedLoad(cluster, "load/") as load:
        cluster.wait_for("cluster", "health", seconds=60)
        cluster.cli("put", "before", "the upgrade")
        before = version(cluster)

        # Returning to the current release must work until a command needs the next one.
        for at, program in ((0, next_daemon), (1, next_daemon), (1, current), (1, next_daemon)):
            restart(cluster, at, program)
            assert not has_new_feature(cluster), "the put was accepted without the support of node3"
        restart(cluster, 2, next_daemon)
        cluster.ctl("node", "drain", "node1")
        cluster.ctl("node", "undrain", "node1")
        assert version(cluster) == before, "the upgrade or the drain has raised the cluster version"
        restart(cluster, 2, current)

        restart(cluster, 2, next_daemon)
        poll("the cluster accepts the put", lambda: has_new_feature(cluster), 60)
        poll("the cluster version is raised", lambda: version(cluster) == before + 1, 60)
        assert cluster.read("before") == "the upgrade"
        load.finish()
