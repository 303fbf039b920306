"""Keeps watchers open beside other loads, and measures the memory that they need."""

import contextlib
import subprocess
import time

from harness import Failed, run

from . import clusters
from .figures import progress, table

IDLE_COUNT = 5000
UNREAD_COUNT = 100
UNREAD_MINUTES = 5
CONNECTIONS = 50
# Nodes cancel a stream that is not read for this long.
UNREAD_SECONDS_MAX = 30
PUT_SECONDS = 5


@contextlib.contextmanager
def watching(cluster, trial, count):
    """Keeps `count` watchers open. `trial` is "idle" or "unread"."""
    argv = cluster.peers("stock", f"watch {trial} --watchers {count} --connections {CONNECTIONS} --seconds 3600")
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        try:
            # The program prints a line once all watches have started.
            if not process.stdout.readline():
                raise Failed("the watchers did not start")
            yield
            if process.poll() is not None:
                raise Failed("the watchers have ended")
        finally:
            process.kill()


@contextlib.contextmanager
def cluster_with_idle_watchers():
    with clusters.rushkv(3) as cluster:
        cluster.fill()
        with watching(cluster, "idle", IDLE_COUNT):
            yield cluster


def memory_of_idle_watchers():
    # The nodes have no data, because after writes, the watchers would reuse memory that is already resident.
    with clusters.rushkv(3) as cluster:
        before_kib = sum(cluster.memory_kib("RssAnon"))
        with watching(cluster, "idle", IDLE_COUNT):
            time.sleep(10)  # The allocator returns the memory that only the start of the watches needed.
            each_kib = (sum(cluster.memory_kib("RssAnon")) - before_kib) / IDLE_COUNT
    table(["measurement", "result"], [[f"memory for each of {IDLE_COUNT:,} idle watchers", f"{each_kib:.1f} KiB"]])


def memory_with_unread_watchers():
    with clusters.rushkv(3) as cluster:
        cluster.fill()
        # Fill the caches and the rings, so that only the watchers can add memory.
        run(cluster.peers("stock", "run batch --seconds 20"), timeout=300)
        peaks_mib = []
        for minute in range(UNREAD_MINUTES):
            peaks_mib.append(max(peak_with_unread_watchers_mib(cluster) for _ in range(60 // UNREAD_SECONDS_MAX)))
            progress(f"minute {minute + 1} of {UNREAD_MINUTES}: {peaks_mib[-1]} MiB")
    name = f"most MiB per node in each minute of writes, beside {UNREAD_COUNT} watchers that never read"
    table(["measurement", "result"], [[name, ", ".join(map(str, peaks_mib))]])


def peak_with_unread_watchers_mib(cluster):
    """Writes for as long as the nodes keep new unread streams open. Returns the peak of the nodes' mean memory."""
    peak_kib = 0
    with watching(cluster, "unread", UNREAD_COUNT):
        for _ in range(UNREAD_SECONDS_MAX // PUT_SECONDS):
            run(cluster.peers("stock", f"run put --seconds {PUT_SECONDS}"), timeout=300)
            peak_kib = max(peak_kib, sum(cluster.memory_kib("RssAnon")))
    return peak_kib // len(cluster.pids) // 1024
