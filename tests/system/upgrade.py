#!/usr/bin/env python3
"""Tests a rolling upgrade: three nodes of an earlier version are restarted one by one with the current version, under a
checked load.

There is no earlier release yet. A development build stands in for it, and reports that it supports only cluster version 1.
"""

import concurrent.futures
import contextlib
import itertools
import json
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import tempfile
import threading

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, Node, binary, check, finish, free_port, note, poll, run

BUILD_SECONDS = 1800
OPEN = "security.insecure=true"


def earlier_daemon(scratch):
    """Return a daemon that acts as the earlier version."""
    daemon = binary("rushkv")
    # Only a development build has crash points.
    if b"RUSHKV_CRASH_AT" not in daemon.read_bytes():
        target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target"))
        run([os.environ.get("CARGO", "cargo"), "build", "--locked", "--bin", "rushkv"], timeout=BUILD_SECONDS, cwd=REPO)
        daemon = target / "debug/rushkv"
    program = pathlib.Path(scratch) / "earlier"
    program.write_text(f'#!/bin/sh\nRUSHKV_PRETEND_VERSION=1 exec {shlex.quote(str(daemon))} "$@"\n', encoding="utf-8")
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

    def put_with_ttl(self, port):
        """Send a put with a time to live to one node. Return whether the cluster accepts it."""
        cli = [binary("rushkv-cli"), "--server", f"127.0.0.1:{port}"]
        # The exit codes 5 and 6 mean that the node or the leader was restarting.
        return run([*cli, "put", "expiring", "v", "--ttl", "1h"], ok=(0, 4, 5, 6), env=self.env).returncode == 0

    @contextlib.contextmanager
    def puts_with_ttl(self):
        """Send puts with a time to live until the block ends. Yield a list, which receives the result of each."""
        accepted, is_over = [], threading.Event()

        def put():
            # Start with the node that is upgraded last.
            ports = itertools.cycle(reversed(self.ports))
            while not is_over.wait(0.1):
                accepted.append(self.put_with_ttl(next(ports)))

        with concurrent.futures.ThreadPoolExecutor() as threads:
            puts = threads.submit(put)
            try:
                yield accepted
            finally:
                is_over.set()
            puts.result()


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
        with check("the earlier version can be built", needed=True):
            earlier = earlier_daemon(scratch)
        cluster = stack.enter_context(Cluster(scratch, earlier, OPEN))
        with check("the earlier version serves", needed=True):
            cluster.await_healthy()
            cluster.cli("put", "before", "the upgrade")
        load = stack.enter_context(Load(cluster, "load/"))

        def replace(number, version):
            cluster.replace(number, binary("rushkv") if version == "current" else earlier, OPEN)

        with check("node1 restarts with the current version", needed=True):
            replace(0, "current")
        # Returning to the earlier version must work until a command needs the current one.
        for version in ("current", "earlier", "current"):
            with check(f"node2 restarts with the {version} version, and no time to live is accepted", needed=True):
                with cluster.puts_with_ttl() as accepted:
                    replace(1, version)
                if not accepted or any(accepted):
                    raise Failed(f"{sum(accepted)} of {len(accepted)} puts were accepted without the support of node3")
        with check("node3 restarts with the current version", needed=True):
            replace(2, "current")
        with check("neither the upgrade nor a drain raises the cluster version", needed=True):
            # Package upgrades drain the node, and continue if the drain is rejected.
            cluster.ctl("node", "drain", "node1", ok=(4,))
            info = json.loads(cluster.ctl("cluster", "info", "-o", "json").stdout)
            if info["cluster_version"] != 1:
                raise Failed(f"{info}")
        with check("node3 restarts with the earlier version", needed=True):
            replace(2, "earlier")
        with check("keys can expire as soon as all nodes have the current version"):
            with cluster.puts_with_ttl() as accepted:
                replace(2, "current")
                poll("the cluster accepts a time to live", lambda: any(accepted), 60)
            if cluster.cli("ttl", "expiring").stdout.strip() == "none":
                raise Failed("the time to live had no effect")
        with check("data written before the upgrade is there"):
            if (found := cluster.cli("get", "before").stdout.rstrip("\n")) != "the upgrade":
                raise Failed(repr(found))
        with check("every response during the upgrade was correct"):
            load.finish()


if __name__ == "__main__":
    finish(main)
