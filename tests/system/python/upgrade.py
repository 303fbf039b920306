#!/usr/bin/env python3
"""Tests a rolling upgrade: three nodes are restarted one by one with the next release, under a checked load.

There is no next release yet. A development build stands in for it: it supports one more cluster version, which writes to
keys that start with `next-release` need.
"""

import contextlib
import json
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, Node, binary, check, finish, free_port, note, poll, run

BUILD_SECONDS = 1800
OPEN = "security.insecure=true"


def next_daemon(scratch):
    """Return a daemon that acts as the next release."""
    daemon = binary("rushkv")
    # Only a development build has crash points.
    if b"RUSHKV_CRASH_AT" not in daemon.read_bytes():
        target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target"))
        # As in the Makefile, the example makes cargo enable the test hooks.
        build = ["build", "--locked", "--workspace", "--example", "quickstart", "--bin", "rushkv"]
        run([os.environ.get("CARGO", "cargo"), *build], timeout=BUILD_SECONDS, cwd=REPO)
        daemon = target / "debug/rushkv"
    program = pathlib.Path(scratch) / "next"
    program.write_text(f'#!/bin/sh\nRUSHKV_NEXT_RELEASE=1 exec {shlex.quote(str(daemon))} "$@"\n', encoding="utf-8")
    program.chmod(0o755)
    return program


class Cluster:
    """Three nodes that listen on all interfaces, like those on separate machines. Stops them at the end."""

    def __init__(self, scratch, program, *settings):
        self.scratch = pathlib.Path(scratch)
        self.ports = [free_port() for _ in range(3)]
        self.servers = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        # The environment of the tools, which determines how they connect.
        self.env = {}
        self.nodes = [self._start(number, program, settings) for number in range(3)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.stop)

    def _start(self, number, program, settings):
        directory, port = self.scratch / str(number), self.ports[number]
        directory.mkdir(exist_ok=True)
        settings = (f"peers={self.servers}", f"advertise_addr=127.0.0.1:{port}", *settings)
        flags = [word for setting in settings for word in ("--set", setting)]
        return Node(directory, flags, f"node{number + 1}", port, program=program, host="0.0.0.0")

    def replace(self, number, program, *settings):
        """Restart a node, and wait until the cluster is healthy."""
        self.nodes[number].stop()
        self.nodes[number] = self._start(number, program, settings)
        self.await_healthy()

    def await_healthy(self):
        for node in self.nodes:
            node.await_ready()
        poll("the cluster is healthy", lambda: self.ctl("cluster", "health", ok=(0, 5)).returncode == 0, 60)

    def ctl(self, *words, **options):
        return run([binary("rushkvctl"), "--server", self.servers, *words], env=self.env, **options)

    def cli(self, *words, **options):
        return run([binary("rushkv-cli"), "--server", self.servers, *words], env=self.env, **options)

    def version(self):
        return json.loads(self.ctl("cluster", "info", "-o", "json").stdout)["cluster_version"]

    def put_new_feature(self, port):
        """Send a put that needs the next cluster version to one node. Return whether it succeeds."""
        cli = [binary("rushkv-cli"), "--server", f"127.0.0.1:{port}"]
        return run([*cli, "put", "next-release", "v"], ok=(0, 4), env=self.env).returncode == 0



class Load:
    """Reads and writes keys in the background until `finish` is called."""

    def __init__(self, cluster, prefix):
        words = ["-o", "json", "bench", "--check", "--duration", "30m", "--clients", "4", "--prefix", prefix]
        self.process = subprocess.Popen(
            [binary("rushkv-cli"), "--server", cluster.servers, *words], env={**os.environ, **cluster.env},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(10)

    def finish(self):
        """Stop the load, and return its report. Fail if a response was wrong."""
        # The load stops and checks all responses. It would ignore SIGINT if this script runs as a background job.
        self.process.send_signal(signal.SIGTERM)
        out, err = self.process.communicate(timeout=300)
        if self.process.returncode != 0:
            raise Failed(f"exit code {self.process.returncode}\n{out[-3000:]}{err[-3000:]}")
        report = json.loads(out)
        note(json.dumps(report.get("check", {}))[:300])
        return report


def main():
    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="rushkv-upgrade-", dir="/var/tmp"))
        with check("the next release can be built", needed=True):
            programs = {"current": binary("rushkv"), "next": next_daemon(scratch)}
        cluster = stack.enter_context(Cluster(scratch, programs["current"], OPEN))
        with check("the current release serves", needed=True):
            cluster.await_healthy()
            cluster.cli("put", "before", "the upgrade")
            version = cluster.version()
        load = stack.enter_context(Load(cluster, "load/"))

        # Returning to the current release must work until a command needs the next one.
        for number, release in ((0, "next"), (1, "next"), (1, "current"), (1, "next")):
            with check(f"node{number + 1} restarts with the {release} release, whose feature is refused", needed=True):
                cluster.replace(number, programs[release], OPEN)
                if cluster.put_new_feature(cluster.ports[0]):
                    raise Failed("the put was accepted without the support of node3")
        with check("neither the upgrade nor a drain raises the cluster version", needed=True):
            cluster.replace(2, programs["next"], OPEN)
            cluster.ctl("node", "drain", "node1")
            cluster.ctl("node", "undrain", "node1")
            if cluster.version() != version:
                raise Failed(f"the version is {cluster.version()}")
        with check("node3 restarts with the current release", needed=True):
            cluster.replace(2, programs["current"], OPEN)
        with check("the feature works as soon as all nodes have the next release"):
            cluster.replace(2, programs["next"], OPEN)
            poll("the cluster accepts the put", lambda: cluster.put_new_feature(cluster.ports[0]), 60)
            poll("the cluster version is raised", lambda: cluster.version() == version + 1, 60)
        with check("data written before the upgrade is there"):
            if (found := cluster.cli("get", "before").stdout.rstrip("\n")) != "the upgrade":
                raise Failed(repr(found))
        with check("every response during the upgrade was correct"):
            load.finish()


if __name__ == "__main__":
    finish(main)
