"""Measures one row on all stores in turn."""

import contextlib
import dataclasses

from harness import Failed

from ..figures import progress
from .cluster import Unsupported
from .rows import Row
from .settings import ROUNDS
from .stores import Stores


@dataclasses.dataclass(frozen=True)
class Result:
    row: Row
    # The seconds per operation in each round, by the name of the store.
    seconds: dict[str, list[float]]
    # The highest resident memory of a node of the measured build, including the loading of the data.
    peak_mib: int


def measure(name: str, row: Row, stores: Stores) -> Result:
    """Each row has its own clusters, so its result does not depend on the other rows of the run."""
    with contextlib.ExitStack() as stack:
        running = {store: stack.enter_context(create()) for store, create in stores.items()}
        for cluster in running.values():
            cluster.start_with(row.loaded)
            cluster.settle()
        seconds: dict[str, list[float]] = {store: [] for store in stores}
        for number in range(1, ROUNDS + 1):
            for store in list(seconds):
                try:
                    seconds[store].append(row.sample(running[store]))
                except Unsupported as reason:
                    progress(f"skipping {name}, {store}: {reason}")
                    del seconds[store]
                    running[store].kill()
                    continue
                except Failed as failure:
                    raise Failed(f"{name}, {store}: {failure}") from None
                progress(f"{name}, {store}, round {number}: {figure(row, seconds[store][-1])}")
                running[store].settle()
    return Result(row, seconds, max(running[store].peak_mib for store in ("rushkv", "partitioned") if store in running))


def figure(row: Row, seconds: float) -> str:
    if row.is_rate:
        return f"{1 / seconds:,.0f}/s"
    return f"{seconds:.2f} s" if seconds >= 0.9995 else f"{seconds * 1000:.3g} ms"
