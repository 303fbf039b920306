import os
import subprocess
import sys
import textwrap

import pytest

import rushkv
from harness import WAIT_MAX, complaints


@pytest.fixture
def kv(shared):
    with rushkv.connect(shared.url, timeout=WAIT_MAX) as client:
        yield client


@pytest.fixture
def script(shared, key):
    """Return a function that starts a program with `kv` and `key`. The programs are killed at the end."""
    started = []

    def start(code, url=None):
        prelude = f"import asyncio, gc, os, sys, threading, time, rushkv\nkv, key = rushkv.connect(timeout={WAIT_MAX}), {key!r}\n"
        env = {**os.environ, "RUSHKV_URL": url or shared.url}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        # Python warns of each fork in a process with several threads.
        python = [sys.executable, "-u", "-W", "ignore:This process:DeprecationWarning"]
        started.append(subprocess.Popen([*python, "-c", prelude + textwrap.dedent(code)], env=env, **pipes))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def run_script(script):
    """Return a function that runs a program, which must succeed without any output."""

    def run(code):
        process = script(code)
        output, logs = process.communicate(timeout=2 * WAIT_MAX)
        assert (output, complaints(logs), process.returncode) == ("", [], 0)

    return run
