"""Measures for how long a frozen leader stops the writes of each library, on three nodes.

    make test-clients QUICK=1       builds the drivers of the libraries
    tests/with-python benches/run frozen-leader [LIBRARY...]

The libraries are go, rust and python; by default, all run side by side. Each has one client for each deadline, which increments
a counter without a pause. The leader of the counters gets SIGSTOP, and a sample is the longest time between two successes.

Each of ROUNDS=5 new clusters gives one sample for its first hang, and three after each node has hung twice.
"""

import collections
import contextlib
import itertools
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from harness import WAIT_MAX, Failed, SecuredCluster
from harness.driver import DRIVERS, Driver

from .figures import load, progress, table
from .runner import ROUNDS

DEADLINES = (0.25, 5.0)
SECONDS_BEFORE_HANG = 0.5
SECONDS_OF_HANG = 4
FIRST, LATER = "first hang", "after each node has hung twice"

# A library and its deadline.
Writer = tuple[str, float]


def longest_pause(client: Driver, key: str, deadline: float, is_over: threading.Event) -> float:
    """Writes until the hang is over and a write has succeeded. Fails if one took effect twice."""
    first = client.call("add", key=key)
    successes = [time.monotonic()]
    unknown, outcome = 0, "ok"
    while not is_over.is_set() or (outcome != "ok" and time.monotonic() < successes[-1] + WAIT_MAX):
        outcome = client.outcome("add", key=key, timeout=deadline)
        unknown += outcome == "unknown"
        if outcome == "ok":
            successes.append(time.monotonic())
    successes.append(time.monotonic())
    added = client.call("add", key=key) - first
    if not len(successes) - 1 <= added <= len(successes) - 1 + unknown:
        raise Failed(f"{len(successes) - 1} writes and {unknown} with an unknown outcome have added {added}")
    return max(later - earlier for earlier, later in itertools.pairwise(successes))


def hang(cluster: SecuredCluster, at: int, clients: dict[Writer, Driver], number: int) -> dict[Writer, float]:
    """Freezes one node, and returns the pause of each writer."""
    tag = cluster.key_led_by(at)
    is_over = threading.Event()
    with ThreadPoolExecutor(len(clients)) as threads:
        try:
            pauses = {
                writer: threads.submit(longest_pause, client, f"{{{tag}}}{number}{writer}", writer[1], is_over)
                for writer, client in clients.items()
            }
            time.sleep(SECONDS_BEFORE_HANG)
            with cluster.frozen(at):
                time.sleep(SECONDS_OF_HANG)
        finally:
            is_over.set()
    cluster.wait_for("cluster", "restart-check")
    return {writer: pause.result() for writer, pause in pauses.items()}


def one_round(writers: Sequence[Writer]) -> Iterator[tuple[str, dict[Writer, float]]]:
    with SecuredCluster(3, "cluster.partitions=4") as cluster, contextlib.ExitStack() as stack:
        clients = {it: stack.enter_context(contextlib.closing(Driver(it[0], cluster.url))) for it in writers}
        for client in clients.values():
            client.call("get", key="connect")
        for number in range(9):
            pauses = hang(cluster, number % 3, clients, number)
            shown = " ".join(f"{pause:.2f}" for pause in pauses.values())
            progress(f"  hang {number + 1}: {shown} load_average={load():.2f}")
            if number == 0 or number >= 6:
                yield LATER if number else FIRST, pauses
        cluster.kill_all()


def summary(seconds: Sequence[float]) -> str:
    return f"{statistics.median(seconds):.2f} ({min(seconds):.2f} to {max(seconds):.2f})"


def main(words: Sequence[str]) -> str | None:
    if not set(words) <= set(DRIVERS):
        return __doc__
    writers = [(library, deadline) for deadline in DEADLINES for library in words or sorted(DRIVERS)]
    samples: dict[tuple[Writer, str], list[float]] = collections.defaultdict(list)
    for number in range(ROUNDS):
        progress(f"round {number + 1} of {ROUNDS}")
        for column, pauses in one_round(writers):
            for writer, pause in pauses.items():
                samples[writer, column].append(pause)
    rows = [[it[0], f"{it[1]:g} s", summary(samples[it, FIRST]), summary(samples[it, LATER])] for it in writers]
    table(["library", "deadline", f"{FIRST}, s", f"{LATER}, s"], rows)
    return None
