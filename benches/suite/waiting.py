"""Measures how long builds and tests take in fresh clones of two commits.

    benches/run waiting BEFORE AFTER PART...      for example: 0386c95a HEAD start build

    start   `make run` until the README's first commands work, and then `make test`; needs port 8080
    build   `make build`
    ci      `.ci/run`; needs root

Run nothing else meanwhile. Downloads of crates don't count. The output of the commands is in target/waiting.log.
"""

import contextlib
import os
import signal
import subprocess
import time

from harness import REPO, Failed, poll, run, temporary_directory

from .clusters import listens
from .figures import progress, table

LOG = REPO / "target/waiting.log"
SECONDS_MAX = 3 * 3600
FIRST_COMMANDS = "curl -f -X PUT 'localhost:8080/v1/value?key=user:1' -d Alice && ./rushkv-cli incr visits"


@contextlib.contextmanager
def running(clone, *argv):
    """Yields a process, and stops it with its children at the end."""
    env = {**os.environ, "CARGO_TARGET_DIR": str(clone / "target")}
    with open(LOG, "ab") as log:
        process = subprocess.Popen(
            argv, cwd=clone, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(120)


def seconds_for(clone, *argv):
    started = time.monotonic()
    with running(clone, *argv) as process:
        if process.wait(SECONDS_MAX) != 0:
            raise Failed(f"{' '.join(argv)} has failed after {time.monotonic() - started:.0f} s; see {LOG}")
    return time.monotonic() - started


def start(clone):
    if listens(8080):
        raise Failed("port 8080 is in use; stop the program that has it")
    started = time.monotonic()
    with running(clone, "make", "run") as process:

        def serves():
            if process.poll() is not None:
                raise Failed(f"make run has ended; see {LOG}")
            return listens(8080) and run(["sh", "-c", FIRST_COMMANDS], cwd=clone, ok=None).returncode == 0

        poll("the first commands work", serves, SECONDS_MAX, every=0.5)
        seconds = time.monotonic() - started
    yield "`make run`, until the first commands work", seconds
    yield "that and `make test`", seconds + seconds_for(clone, "make", "test")


def build(clone):
    yield "`make build`", seconds_for(clone, "make", "build")


def ci(clone):
    yield "`.ci/run`", seconds_for(clone, ".ci/run")


PARTS = {part.__name__: part for part in (start, build, ci)}


def measure(part, commit):
    """Yields the name and the seconds of each row."""
    with temporary_directory() as clone:
        run(["git", "clone", "--no-checkout", REPO, clone])
        run(["git", "checkout", "--detach", commit], cwd=clone)
        run(["cargo", "fetch", "--locked"], cwd=clone, timeout=600)
        progress(f"{commit}: measuring {part}")
        for row, seconds in PARTS[part](clone):
            progress(f"{commit}: {row}: {seconds:.0f} s")
            yield row, seconds


def main(words):
    if len(words) < 3 or not set(words[2:]) <= set(PARTS):
        return __doc__
    commits = [run(["git", "rev-parse", "--short", f"{word}^{{commit}}"]).stdout.strip() for word in words[:2]]
    LOG.parent.mkdir(exist_ok=True)
    LOG.write_text("")
    rows = []
    for part in words[2:]:
        before, after = (dict(measure(part, commit)) for commit in commits)
        rows += [[row, f"{before[row]:.0f}", f"{after[row]:.0f}", f"{after[row] / before[row]:.2f}"] for row in before]
    table(["seconds", *commits, "ratio"], rows)
