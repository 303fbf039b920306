"""Measures a comparison: runs the same workloads on several servers, in alternating rounds.

The speed of a shared machine drifts by more than most changes gain. Variants therefore take turns, each round starts
new servers, and a ratio only compares samples of the same round.
"""

import collections
import dataclasses
import json
import math
import os
import pathlib
import resource
import typing

from harness import REPO, run

from .figures import last_json, load, progress, used_s

ROUNDS = int(os.environ.get("ROUNDS", "5"))
SECONDS = float(os.environ.get("SAMPLE_SECONDS", "3"))
SAMPLES = pathlib.Path(os.environ.get("SAMPLES", REPO / "target/compare.jsonl"))


@dataclasses.dataclass(frozen=True)
class Workload:
    """A load that `benches/peers` generates."""

    # Its command and options, such as "run put --clients 64".
    command: str
    value_bytes: int = 128


@dataclasses.dataclass(frozen=True)
class Case:
    """One cell of the tables. It gets one sample in each round."""

    row: str
    column: str
    # Returns a context manager for a `clusters.Servers`. Cases with the same function share the cluster in a round.
    server: typing.Callable
    # The kind of client in `benches/peers`.
    client: str
    workload: Workload


@dataclasses.dataclass(frozen=True)
class Comparison:
    title: str
    cases: list[Case]
    # The tables to print, from `tables.py`.
    tables: list
    # The column that ratios refer to. If no case has it, the tables of ratios are omitted.
    baseline: str


def measure(comparison):
    """Returns the samples for each row and column, in the order of the rounds."""
    progress(f"{comparison.title}: the load average is {load():.2f}")
    samples = collections.defaultdict(list)
    for number in range(ROUNDS):
        progress(f"round {number + 1} of {ROUNDS}")
        for server, cases in schedule(comparison.cases, number):
            with server() as cluster:
                for case in cases:
                    sample = take_sample(cluster, case.client, case.workload)
                    samples[case.row, case.column].append(sample)
                    report(comparison, case, sample)
    return dict(samples)


def schedule(cases, round_number):
    """Yields each server with its cases, in the order for this round."""
    servers = list(group(cases, lambda case: case.server).items())
    if round_number % 2 == 1:
        servers.reverse()
    for server, own_cases in servers:
        ordered = []
        for row in group(own_cases, lambda case: case.row).values():
            # Start with another column in each round. The first one may pay for work that a server does only once,
            # such as preparing the files of its log.
            first = round_number % len(row)
            ordered += row[first:] + row[:first]
        yield server, ordered


def group(cases, key):
    groups = collections.defaultdict(list)
    for case in cases:
        groups[key(case)].append(case)
    return groups


def take_sample(cluster, client, workload):
    """Runs the workload once. Returns the result of `benches/peers`, with the resources that were used."""
    cluster.fill(workload.value_bytes)
    argv = cluster.peers(client, f"{workload.command} --seconds {SECONDS}", workload.value_bytes)
    written_before = written_bytes()
    server_before_s = used_s(cluster.pids)
    load_before_s = children_used_s()
    sample = last_json(run(argv, timeout=SECONDS + 300).stdout)
    # Watches and locks report only latencies.
    if records := sample.get("items"):
        sample["server_us"] = (used_s(cluster.pids) - server_before_s) / records * 1e6
        sample["load_us"] = (children_used_s() - load_before_s) / records * 1e6
        sample["written_bytes"] = (written_bytes() - written_before) / records
    sample["resident_mib"] = max(cluster.memory_kib("VmRSS")) / 1024
    return sample


def written_bytes():
    """Returns the number of bytes written to the disk that holds the data, or NaN if it is not a block device.

    The counters of the processes are too high: each write to the page cache counts a whole folio of up to 1 MiB.
    """
    device = os.stat("/var/tmp").st_dev
    counters = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not counters.exists():
        return math.nan
    os.sync()
    written_sectors = int(counters.read_text().split()[6])
    return written_sectors * 512


def children_used_s():
    """Returns the CPU time of the child processes that have exited. During a sample, only the load generator does."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def report(comparison, case, sample):
    shown = [f"{name}={sample[name]:g}" for name in ("per_s", "p50_ms", "p99_ms", "server_us") if name in sample]
    progress(f"  {case.row}; {case.column}: {' '.join(shown)} load_average={load():.2f}")
    SAMPLES.parent.mkdir(parents=True, exist_ok=True)
    with open(SAMPLES, "a", encoding="utf-8") as file:
        print(json.dumps({"title": comparison.title, "row": case.row, "column": case.column, **sample}), file=file)
