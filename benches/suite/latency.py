"""Measures how planned stops and the expiry of a million keys delay other calls.

    make build MODE=release && benches/run latency stops expiry

These are system tests, which check their limits on latency only here. They run in the build of `make test`, with the server
of `make build MODE=release`. Two slow cores miss the limit for the expiry (docs/decisions/expiry-and-locks.md).
"""

import os
import subprocess

from harness import REPO, binary

TESTS = {"stops": "cluster_long::planned_stop", "expiry": "cluster_long::a_million"}


def main(words):
    if not words or not set(words) <= set(TESTS):
        return __doc__
    env = {**os.environ, "RUSHKV_CHECK_LATENCY": "1", "RUSHKV_PROGRAM": str(binary("rushkv"))}
    return subprocess.call(
        ["make", "test-system", "ONLY=" + " ".join(TESTS[word] for word in words)], cwd=REPO, env=env
    )
