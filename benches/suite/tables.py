"""Prints the samples of a comparison as tables, with a row for each workload and a column for each variant."""

import dataclasses
import statistics

from .figures import table, thousands
from .runner import ROUNDS, SECONDS


def median(samples, field):
    return statistics.median(sample[field] for sample in samples)


def with_range(values, formatted):
    return f"{formatted(statistics.median(values))} ({formatted(min(values))} to {formatted(max(values))})"


@dataclasses.dataclass(frozen=True)
class Rates:
    title: str

    def cell(self, samples, _baseline):
        return with_range([sample["per_s"] for sample in samples], thousands)


@dataclasses.dataclass(frozen=True)
class Medians:
    title: str
    fields: list[str]
    digits: int

    def cell(self, samples, _baseline):
        return " / ".join(f"{median(samples, field):.{self.digits}f}" for field in self.fields)


@dataclasses.dataclass(frozen=True)
class Maximum:
    title: str
    field: str

    def cell(self, samples, _baseline):
        return f"{max(sample[self.field] for sample in samples):.0f}"


@dataclasses.dataclass(frozen=True)
class Ratios:
    """The ratios to the baseline within each round: their median and their range."""

    title: str
    field: str

    def cell(self, samples, baseline):
        if not baseline or samples is baseline:
            return ""
        ratios = [sample[self.field] / base[self.field] for sample, base in zip(samples, baseline)]
        return with_range(ratios, "{:.3f}".format)


RATE = Rates("Records per second")
RELATIVE_RATE = Ratios("Records per second, relative to {baseline}", "per_s")
LATENCY = Medians("Latency in ms, p50 / p99", ["p50_ms", "p99_ms"], digits=2)
TAIL_LATENCY = Medians("Latency of a call in ms, p50 / p99 / p99.9", ["p50_ms", "p99_ms", "p999_ms"], digits=2)
RELATIVE_LATENCY = Ratios("Median latency, relative to {baseline}", "p50_ms")
CPU_TIME = Medians("CPU time of all servers per record, in us", ["server_us"], digits=1)
RELATIVE_CPU_TIME = Ratios("CPU time of all servers per record, relative to {baseline}", "server_us")
COST = Medians(
    "Cost per record: CPU time of all servers in us / CPU time of the load generator in us / bytes written to disk",
    ["server_us", "load_us", "written_bytes"],
    digits=0,
)
MEMORY = Maximum("Maximum resident memory of a server, in MiB", "resident_mib")


def rows_and_columns(comparison):
    """Returns the names of the rows and of the columns, in the order of their first cases."""
    rows = dict.fromkeys(case.row for case in comparison.cases)
    columns = dict.fromkeys(case.column for case in comparison.cases)
    return list(rows), list(columns)


def show(comparison, samples):
    print(f"### {comparison.title}\n\nMedians of {ROUNDS} rounds of {SECONDS:g} s, with ranges in parentheses.\n")
    rows, columns = rows_and_columns(comparison)
    for kind in comparison.tables:
        cells = {
            (row, column): kind.cell(own, samples.get((row, comparison.baseline)))
            for (row, column), own in samples.items()
        }
        # A table of ratios has no column for the baseline itself, and none at all without a baseline.
        filled = [column for column in columns if any(cells.get((row, column)) for row in rows)]
        if filled:
            print(kind.title.format(baseline=comparison.baseline) + ":\n")
            table(["work", *filled], [[row, *(cells.get((row, column), "") for column in filled)] for row in rows])
