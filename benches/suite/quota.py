"""Measures by how much a fast writer exceeds a quota, on three nodes.

    benches/run quota

For each size of values, 32 connections write new keys until they are refused. ROUNDS=5 is the number of samples, and the
table shows the worst one.
"""

import http.client
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor

from harness import WAIT_MAX, Cluster, poll

from .figures import progress, table
from .runner import ROUNDS

MIB = 1 << 20
WRITERS = 32
LIMITS = {4096: 16 * MIB, MIB: 128 * MIB}


def fill(cluster, prefix, size):
    """Returns the bytes that were stored, and how many per second."""
    value = os.urandom(size)

    def write(writer):
        connection = http.client.HTTPConnection(cluster.nodes[writer % 3].address, timeout=WAIT_MAX)
        for number in itertools.takewhile(lambda _: time.monotonic() < started + WAIT_MAX, itertools.count()):
            connection.request("PUT", f"/v1/kv/{prefix}{writer}/{number}", value)
            if b"QUOTA_EXCEEDED" in connection.getresponse().read():
                break

    started = time.monotonic()
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))
    seconds = time.monotonic() - started
    time.sleep(2)
    stored = cluster.ask("quota", "list")[0]["used_bytes"]
    return stored, stored / seconds


def sample(cluster, prefix, size):
    """Returns the excess in seconds of writing and in MiB, and the MiB per second."""
    cluster.ctl("quota", "set", prefix, f"{LIMITS[size]}B")
    poll("the prefix is counted", lambda: cluster.ask("quota", "list")[0]["state"] == "ok", WAIT_MAX)
    stored, rate = fill(cluster, prefix, size)
    cluster.ctl("quota", "remove", prefix)
    excess = stored - LIMITS[size]
    progress(f"values of {size} bytes: {excess / MIB:.1f} MiB above the limit")
    return excess / rate, excess / MIB, rate / MIB


def main(words):
    if words:
        return __doc__
    rows = []
    with Cluster(3) as cluster:
        for size in LIMITS:
            worst = max(sample(cluster, f"{size}-{number}/", size) for number in range(ROUNDS))
            rows.append([f"{size:,}", *(f"{figure:.1f}" for figure in worst)])
    table(["bytes per value", "excess in seconds", "excess in MiB", "MiB/s"], rows)
