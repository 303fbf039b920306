"""The rows of the survey."""

import dataclasses
import functools
import statistics
import time
from collections.abc import Callable

from harness import Failed

from . import libraries, operations
from .cluster import Cluster
from .settings import FEW, LARGE, MANY, SAMPLE_SECONDS, SOME, WATCHERS, Records


@dataclasses.dataclass(frozen=True)
class Row:
    title: str
    # What the cluster has before the first sample, besides the neighbours.
    loaded: Records | None
    # Returns the seconds per operation: the median, or the inverse of the rate.
    sample: Callable[[Cluster], float]
    is_rate: bool = False


def generated(title: str, workload: str, records: Records, threads: int = 1, http: bool = False) -> Row:
    """A row that the generator measures."""

    def sample(cluster: Cluster) -> float:
        options = ["-workload", workload, "-threads", threads, "-watchers", WATCHERS, "-duration", f"{SAMPLE_SECONDS}s"]
        result = cluster.generate("sample", records, *options, http=http)
        if result["errors"]:
            raise Failed(f"{result['errors']} errors, such as: {result['an_error']}")
        return float(result["seconds"] / result["operations"] if threads > 1 else result["p50_ms"] / 1000)

    title = f"{'HTTP' if http else 'Go'}: {title}" + (f", {threads} threads" if threads > 1 else "")
    return Row(title, records, sample, is_rate=threads > 1)


def timed(title: str, operation: Callable[[Cluster, Records], float], records: Records, preload: bool = True) -> Row:
    """A row that repeats one of `operations`. The title has a placeholder for the size of the data."""

    def sample(cluster: Cluster) -> float:
        deadline = time.monotonic() + SAMPLE_SECONDS
        seconds = [operation(cluster, records)]
        while time.monotonic() < deadline:
            seconds.append(operation(cluster, records))
        return statistics.median(seconds)

    return Row(title.format(records), records if preload else None, sample)


def in_sizes(
    name: str, title: str, operation: Callable[[Cluster, Records], float], preload: bool = True
) -> dict[str, Row]:
    sizes = {name: MANY, f"{name}-few": FEW, f"{name}-large": LARGE}
    return {name: timed(title, operation, records, preload) for name, records in sizes.items()}


def of_library(name: str, language: str) -> dict[str, Row]:
    """The rows for a library, beside the usual one for etcd in its language."""
    return {
        f"{name}-{workload}{suffix}": Row(
            f"{language}: {workload}{title}",
            SOME,
            functools.partial(libraries.sample, language, workload, callers, SOME),
            is_rate=True,
        )
        for workload in ("get", "put")
        for callers, suffix, title in ((1, "", ""), (64, "-64", ", 64 callers"))
    }


ROWS = {
    "list": generated("list a prefix of 10 keys", "list", MANY),
    "list-64": generated("list a prefix of 10 keys", "list", MANY, threads=64),
    **in_sizes("delete", "CLI: delete a prefix of {}", operations.delete, preload=False),
    **in_sizes("count", "CLI: count {}", operations.count),
    **in_sizes("keys", "CLI: list {}, without the values", operations.list_keys),
    "watch-open": generated("open a watch", "watch-open", SOME),
    "watch-put": generated(f"put until {WATCHERS:,} watchers have it", "watch-put", SOME),
    **in_sizes("restart", "restart after a kill of all nodes, {}", operations.restart),
    **in_sizes("restore", "restore {}, with the start of the nodes", operations.restore),
    **in_sizes("backup", "back up {}", operations.back_up),
    "get": generated("get", "get", SOME),
    "get-64": generated("get", "get", SOME, threads=64),
    "get-large": generated("get 100 KiB", "get", LARGE),
    "get-large-64": generated("get 100 KiB", "get", LARGE, threads=64),
    "put": generated("put", "put", SOME),
    "put-64": generated("put", "put", SOME, threads=64),
    "put-large": generated("put 100 KiB", "put", LARGE),
    "put-large-64": generated("put 100 KiB", "put", LARGE, threads=64),
    "batch": generated("batch of 100 puts", "batch", SOME),
    "get-many": generated("get 100 keys", "get-many", SOME),
    "lock": generated("lock and unlock", "lock", FEW),
    "http-get": generated("get", "get", SOME, http=True),
    "http-put": generated("put", "put", SOME, http=True),
    "http-list": generated("list a prefix of 10 keys", "list", SOME, http=True),
    "http-count": generated(f"count {SOME}", "count", SOME, http=True),
    **of_library("python", "Python"),
    **of_library("node", "Node.js"),
    **of_library("java", "Java"),
    "cli-get": timed("CLI: get", operations.get, FEW),
    "cli-put": timed("CLI: put", operations.put, FEW),
    **in_sizes("export", "CLI: export {}", operations.export),
    **in_sizes("import", "CLI: import {}", operations.import_records, preload=False),
}
