"""Samples over time: the rule that says whether they keep rising, and their plot. `python3 -m doctest trends.py` tests the rule."""

import collections
import dataclasses
import math
import statistics
import typing

# The share of a run that is warm-up. The rest consists of three equal windows.
WARM_UP = 1 / 3


@dataclasses.dataclass(frozen=True)
class Measure:
    """`level` sums up the values of a window. A rise counts if it exceeds both `share` of the first level and `amount`."""

    title: str
    level: typing.Callable
    share: float = 0
    amount: float = 0


# Files pile up until a compaction or a prune removes them. Their median depends on where a window cuts this cycle, and their peak does not.
MEASURES = {
    "memory_mib": Measure("Resident memory of the nodes, MiB", statistics.median, 0.1, 2),
    "disk_mib": Measure("Disk space of the nodes, MiB", max, 0.1, 16),
    "open_files": Measure("Open files", max, 0.1, 8),
    "threads": Measure("Threads", statistics.median, 0.1, 8),
    "client_memory_mib": Measure("Resident memory of the clients, MiB", statistics.median, 0.1, 2),
    "backup_mib": Measure("Size of the backup target, MiB", max, 0.1, 16),
    "p99_ms": Measure("p99 of gets and puts, ms", statistics.median, 0.25, 2),
}
# These help to explain a rise. They are shown, but never fail or excuse a check.
MACHINE_MEASURES = {
    "cpu_percent": Measure("CPU time of the machine, %", statistics.mean),
    "computation_ms": Measure("CPU time of a fixed computation, ms", statistics.mean),
    "fsync_ms": Measure("Duration of an fsync, ms", statistics.median),
}
ALL_MEASURES = MEASURES | MACHINE_MEASURES


def levels(measure, points, seconds):
    """Return the level in each window, for a list of times and values."""
    width = seconds * (1 - WARM_UP) / 3
    starts = [seconds * WARM_UP + window * width for window in range(3)]
    return [measure.level(value for at, value in points if start <= at < start + width) for start in starts]


def keeps_rising(measure, first, second, third):
    """Return whether the levels rise from each window to the next, and by more than the tolerance in total.

    >>> memory = MEASURES["memory_mib"]
    >>> judge = lambda value: keeps_rising(memory, *levels(memory, [(at, value(at)) for at in range(90)], 90))
    >>> judge(lambda minute: 100 + minute / 3)                  # a leak
    True
    >>> judge(lambda minute: 100 + minute / 2 + minute % 7 * 9) # a leak under a sawtooth
    True
    >>> judge(lambda minute: 100 + minute % 7 * 9)              # only the sawtooth
    False
    >>> judge(lambda minute: 100 + min(minute, 30) * 5)         # a cache that fills during the warm-up
    False
    """
    return first < second < third and third - first > max(measure.share * first, measure.amount)


class Samples:
    """Appends each sample to a CSV file, so that you can follow a run."""

    def __init__(self, path):
        self.path, self.series = path, {measure: collections.defaultdict(list) for measure in ALL_MEASURES}
        path.write_text("seconds,measure,source,value\n")

    def add(self, at, measure, source, value):
        self.series[measure][source].append((at, value))
        with self.path.open("a") as file:
            print(f"{at:.1f},{measure},{source},{value:.1f}", file=file)


COLOURS = [
    "#2a6fdb",
    "#d9480f",
    "#2b8a3e",
    "#9c36b5",
    "#c99a06",
    "#0c8599",
    "#e64980",
    "#5c940d",
    "#495057",
    "#8d5524",
    "#74a9f5",
    "#000000",
]
LEFT, WIDTH, HEIGHT, PANEL = 60, 720, 120, 170


def draw(samples, faults, seconds, path):
    """Draw a panel for each measure. The warm-up is grey, and each of the times in `faults` is a vertical line."""

    def x(at):
        return LEFT + WIDTH * min(at / seconds, 1)

    sources = sorted({source for series in samples.series.values() for source in series})
    colours, shapes, top = dict(zip(sources, COLOURS)), [], 30
    for measure, series in samples.series.items():
        highest = max((value for points in series.values() for _, value in points), default=0) or 1
        # Faults delay calls by seconds, which would flatten the usual latency.
        is_logarithmic = measure in ("p99_ms", "fsync_ms")
        scale = math.log1p if is_logarithmic else float

        def y(value):
            return top + HEIGHT * (1 - scale(value) / scale(highest))

        shapes.append(f'<text x="{LEFT}" y="{top - 8}" font-weight="bold">{ALL_MEASURES[measure].title}</text>')
        shapes.append(f'<rect x="{LEFT}" y="{top}" width="{WIDTH * WARM_UP:.0f}" height="{HEIGHT}" fill="#f1f1f1"/>')
        shapes += [f'<path d="M{x(at):.0f} {top}v{HEIGHT}" stroke="#f3c9c9"/>' for at in faults]
        for tick in (
            [it for it in (1, 10, 100, 1000, 10_000) if it <= highest] if is_logarithmic else (0, highest / 2, highest)
        ):
            shapes.append(f'<path d="M{LEFT} {y(tick):.0f}h{WIDTH}" stroke="#dddddd"/>')
            shapes.append(f'<text x="{LEFT - 6}" y="{y(tick) + 4:.0f}" text-anchor="end">{tick:.0f}</text>')
        for at in (seconds * step / 9 for step in range(10)):
            shapes.append(
                f'<text x="{x(at):.0f}" y="{top + HEIGHT + 16}" text-anchor="middle">{round(at / 60, 1):g}</text>'
            )
        for row, (source, points) in enumerate(sorted(series.items())):
            line = " ".join(f"{x(at):.0f},{y(value):.0f}" for at, value in points)
            shapes.append(f'<polyline points="{line}" fill="none" stroke="{colours[source]}"/>')
            shapes.append(
                f'<text x="{LEFT + WIDTH + 10}" y="{top + 10 + 14 * row}" fill="{colours[source]}">{source}</text>'
            )
        top += PANEL
    shapes.append(
        f'<text x="{LEFT}" y="{top - 10}" fill="#666666">Minutes. The warm-up is grey, and each red line is a fault.</text>'
    )
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + 80}" height="{top}" font-family="sans-serif" font-size="13">'
    path.write_text(
        "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *shapes, "</svg>\n"]), encoding="utf-8"
    )
