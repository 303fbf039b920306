"""Checks that run_cluster.sh starts three open or four secured nodes as one cluster, that the quick start survives
the loss of any node, and that Ctrl-C stops them."""

import os
import shutil
import signal
import socket
import subprocess

import pytest

from harness import PROGRAMS, REPO, Failed, binary, poll, run

PORTS = (8080, 8081, 8082, 8083)


def is_taken(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(
    ("variables", "count", "directory"),
    [({}, 3, "cluster"), ({"NODES": "4", "SECURE": "1"}, 4, "secure-cluster")],
    ids=["open", "secured"],
)
def test_the_script(subtests, scratch, variables, count, directory):
    # Ports 8080 to 8083 are free.
    taken = [port for port in PORTS if is_taken(port)]
    assert not taken, f"ports {taken} are in use: stop the process that uses them, since run_cluster.sh needs them"

    shutil.copy(REPO / "run_cluster.sh", scratch)
    # The binaries exist already, so the script's `make build` must do nothing.
    (scratch / "Makefile").write_text("build:\n", encoding="utf-8")
    for name in PROGRAMS:
        (scratch / name).symlink_to(binary(name))
    log = scratch / "log"
    with open(log, "wb") as out:
        script = subprocess.Popen(
            ["./run_cluster.sh"],
            cwd=scratch,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            env={**os.environ, **variables},
            # A shell can't trap a signal that was ignored when it started, like SIGINT in a background job.
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    try:
        # The script reports when the cluster is ready, and lists all nodes.
        def is_serving():
            return script.poll() is None and "the cluster is ready" in log.read_text(errors="replace")

        try:
            poll("the cluster is ready", is_serving, 90)
        except Failed as error:
            raise Failed(f"{error}\n{log.read_text(errors='replace')}") from None
        lines = [line for line in log.read_text(errors="replace").splitlines() if line.startswith("node")]
        assert len(lines) == count, log.read_text(errors="replace")

        (export,) = [line for line in log.read_text(errors="replace").splitlines() if line.startswith("export ")]

        def cli(port, words):
            return run(["sh", "-ec", f"{export}; ./rushkv-cli -s localhost:{port} {words}"], cwd=scratch)

        with subtests.test("a value written through 8080 is readable through the other nodes"):
            cli(8080, "put greeting hello")
            for port in PORTS[1:count]:
                seen = cli(port, "get greeting").stdout.rstrip("\n")
                assert seen == "hello", f"{port}: {seen!r}"
        with subtests.test("with the export line, the tools work after the first node is killed by its process id"):
            steps = f'kill -9 "$(cat data/{directory}/node1.pid)"; ./rushkv-cli put greeting again; ./rushkv-cli get greeting'
            seen = run(["sh", "-ec", f"{export}; {steps}"], cwd=scratch).stdout
            assert seen.rstrip().endswith("again"), repr(seen)
            assert not is_taken(8080), "node1 is still running"
        with subtests.test("Ctrl-C stops the script with exit code 0 and frees the ports"):
            # Like a terminal, send the signal to the script's process group, which does not include the nodes.
            os.killpg(script.pid, signal.SIGINT)
            code = script.wait(60)
            assert code == 0, f"exit code {code}\n{log.read_text(errors='replace')}"
            poll("the ports are free", lambda: not any(map(is_taken, PORTS)), 10)
            left = list(scratch.glob("data/*/*.pid"))
            assert not left, f"outdated process ids remain: {left}"
    finally:
        if script.poll() is None:
            script.terminate()
            script.wait(60)
