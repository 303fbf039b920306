#!/usr/bin/env python3
"""Checks that run_cluster.sh starts three open or four secured nodes as one cluster, that the quick start survives
the loss of any node, and that Ctrl-C stops them."""

import os
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, binary, check, finish, poll, run

PORTS = (8080, 8081, 8082, 8083)
TOOLS = ("rushkv", "rushkvctl", "rushkv-cli")


def is_taken(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def try_script(variables, count, directory):
    with check("ports 8080 to 8083 are free", needed=True):
        if taken := [port for port in PORTS if is_taken(port)]:
            raise Failed(f"ports {taken} are in use: stop the process that uses them, since run_cluster.sh needs them")
    with tempfile.TemporaryDirectory(prefix="rushkv-run-cluster-", dir="/var/tmp") as scratch:
        scratch = pathlib.Path(scratch)
        shutil.copy(REPO / "run_cluster.sh", scratch)
        # The binaries exist already, so the script's `make build` must do nothing.
        (scratch / "Makefile").write_text("build:\n", encoding="utf-8")
        for name in TOOLS:
            (scratch / name).symlink_to(binary(name))
        log = scratch / "log"
        with open(log, "wb") as out:
            script = subprocess.Popen(
                ["./run_cluster.sh"], cwd=scratch, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env={**os.environ, **variables},
                # A shell can't trap a signal that was ignored when it started, like SIGINT in a background job.
                start_new_session=True, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
        try:
            with check(f"the script reports when the cluster is ready, and lists {count} nodes", needed=True):
                is_serving = lambda: script.poll() is None and "the cluster is ready" in log.read_text(errors="replace")
                try:
                    poll("the cluster is ready", is_serving, 90)
                except Failed as error:
                    raise Failed(f"{error}\n{log.read_text(errors='replace')}") from None
                lines = [line for line in log.read_text(errors="replace").splitlines() if line.startswith("node")]
                if len(lines) != count:
                    raise Failed(log.read_text(errors="replace"))
            (export,) = [line for line in log.read_text(errors="replace").splitlines() if line.startswith("export ")]
            cli = lambda port, words: run(["sh", "-ec", f"{export}; ./rushkv-cli -s localhost:{port} {words}"], cwd=scratch)
            with check("a value written through 8080 is readable through the other nodes"):
                cli(8080, "put greeting hello")
                for port in PORTS[1:count]:
                    if (seen := cli(port, "get greeting").stdout.rstrip("\n")) != "hello":
                        raise Failed(f"{port}: {seen!r}")
            with check("with the export line, the tools work after the first node is killed by its process id"):
                steps = f'kill -9 "$(cat data/{directory}/node1.pid)"; ./rushkv-cli put greeting again; ./rushkv-cli get greeting'
                if not (seen := run(["sh", "-ec", f"{export}; {steps}"], cwd=scratch).stdout).rstrip().endswith("again"):
                    raise Failed(repr(seen))
                if is_taken(8080):
                    raise Failed("node1 is still running")
            with check("Ctrl-C stops the script with exit code 0 and frees the ports"):
                # Like a terminal, send the signal to the script's process group, which does not include the nodes.
                os.killpg(script.pid, signal.SIGINT)
                if (code := script.wait(60)) != 0:
                    raise Failed(f"exit code {code}\n{log.read_text(errors='replace')}")
                poll("the ports are free", lambda: not any(map(is_taken, PORTS)), 10)
                if left := list(scratch.glob("data/*/*.pid")):
                    raise Failed(f"outdated process ids remain: {left}")
        finally:
            if script.poll() is None:
                script.terminate()
                script.wait(60)


def main():
    try_script({}, 3, "cluster")
    try_script({"NODES": "4", "SECURE": "1"}, 4, "secure-cluster")


if __name__ == "__main__":
    finish(main)
