"""Prints the table of the survey."""

import math
import statistics

from ..figures import table
from ..ycsb import spread
from .rounds import Result, figure

# The first of these that a row has decides its place in the table.
PAIRS = [("rushkv", "etcd"), ("rushkv", "before"), ("partitioned", "etcd"), ("partitioned", "before, partitioned")]


def print_table(results: dict[str, Result]) -> None:
    if not results:
        return
    measured = {store for result in results.values() for store in result.seconds}
    stores = [store for store in ("rushkv", "etcd", "before", "partitioned") if store in measured]
    pairs = [pair for pair in PAIRS if measured.issuperset(pair)]
    rows = [
        [
            name,
            result.row.title,
            *(median(result, store) for store in stores),
            *(spread(found, ".2f") if (found := ratios(result, *pair)) else "" for pair in pairs),
            result.peak_mib,
        ]
        for name, result in sorted(results.items(), key=lambda item: rank(item[1]))
    ]
    print(
        "Medians of the rounds, and the median and range of the ratios within them. Above 1, the first store is better.\n"
    )
    table(["row", "operation", *stores, *(" vs. ".join(pair) for pair in pairs), "peak of a RushKV node, MiB"], rows)


def median(result: Result, store: str) -> str:
    return figure(result.row, statistics.median(result.seconds[store])) if store in result.seconds else ""


def ratios(result: Result, ours: str, theirs: str) -> list[float]:
    return [other / one for one, other in zip(result.seconds.get(ours, []), result.seconds.get(theirs, []))]


def rank(result: Result) -> float:
    return next((statistics.median(found) for pair in PAIRS if (found := ratios(result, *pair))), math.inf)
