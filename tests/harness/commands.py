"""Commands with timeouts, polling, free ports and temporary directories."""

import contextlib
import os
import pathlib
import random
import signal
import socket
import subprocess
import tempfile
import time

REPO = pathlib.Path(__file__).resolve().parents[2]
# Multiplies time limits, for machines that run other work.
SLACK = int(os.environ.get("RUSHKV_SLACK", "1"))
WAIT_MAX = 60 * SLACK

# Treat these signals like Ctrl-C, so that `finally` blocks run.
signal.signal(signal.SIGTERM, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.default_int_handler)


class Failed(Exception):
    """A command has failed, or a wait has timed out. The message contains the observed state."""


def run(argv, timeout=60, ok=(0,), stdin=None, cwd=REPO, env=None):
    """Run a command with captured text output (`stdout`, `stderr`, `returncode`).

    `ok` contains the expected exit codes, or is None to accept any. Other exit codes raise `Failed`.
    """
    argv = [str(part) for part in argv]
    try:
        done = subprocess.run(
            argv,
            input=stdin if stdin is not None else "",
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            cwd=cwd,
            env={**os.environ, **(env or {})},
            check=False,
        )
    except subprocess.TimeoutExpired as late:
        seen = (late.stdout or b"") + (late.stderr or b"")
        raise Failed(f"{' '.join(argv)}: not finished after {timeout} s\n{seen[-2000:]!r}") from None
    if ok is not None and done.returncode not in ok:
        raise Failed(f"{' '.join(argv)}: exit code {done.returncode}\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done


def poll(what, condition, seconds, every=0.1):
    """Wait until `condition()` is truthy and return its value. Raise `Failed` with `what` after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        answer = condition()
        if answer:
            return answer
        if time.monotonic() > deadline:
            raise Failed(f"{what}: timed out after {seconds} s")
        time.sleep(every)


GIVEN_OUT = set()


def free_port():
    """Return a free TCP port on loopback, below the range for outgoing connections. Each port is returned only once,
    since the caller may not listen on it yet."""
    # The processes of pytest-xdist have different ports.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    for _ in range(100):
        port = random.randrange(10_000 + worker, 30_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
        if port in GIVEN_OUT:
            continue
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            GIVEN_OUT.add(port)
            return port
    raise Failed("no free port in 100 tries")


@contextlib.contextmanager
def temporary_directory():
    """Yield a directory on a real disk, which /tmp may not be. Its path is short enough for sockets."""
    with tempfile.TemporaryDirectory(prefix="rushkv-", dir="/var/tmp") as directory:
        yield pathlib.Path(directory)


@contextlib.contextmanager
def background(*argv, **env):
    """Yield a process, and kill it at the end. Its function `says` waits for a text in its output."""
    with tempfile.NamedTemporaryFile() as log:
        with subprocess.Popen([str(it) for it in argv], stdout=log, stderr=log, env={**os.environ, **env}) as process:
            process.says = lambda text: poll(text, lambda: text in pathlib.Path(log.name).read_text(), 120)
            try:
                yield process
            finally:
                process.kill()


def complaints(logs: str) -> list[str]:
    """Return the lines of a program's stderr, except the library's warning of a slow node, which any busy machine can cause."""
    return [line for line in logs.splitlines() if not line.startswith("node is unavailable ")]
