"""Runs each feature through each interface on RushKV and etcd, and sorts the rows by the worst ratio.

    make build MODE=release && ETCD=/path/to/etcd ETCDCTL=/path/to/etcdctl ETCDUTL=/path/to/etcdutl benches/run survey [ROW...]

Each row gets new clusters of three nodes, with other keys before and after the measured prefix. Values have 100 bytes, unless the
row says otherwise. A wrong result ends the run. The stores take turns in ROUNDS (3) rounds of SAMPLE_SECONDS (2), or of one
operation if that takes longer. SCALE (1) multiplies the numbers of keys and watchers.

RUSHKV_BIN is the directory with the programs. BEFORE names that of another build to compare with. PARTITIONS adds a cluster with that
many partitions for each build. Without ETCD, etcd is left out. The rows of the command line also stand for the Rust library, which
it uses. Those of the other libraries need their toolchains.

A ROW can be a pattern, such as 'delete*'. By default, all rows run, except for the last one:

"""

import fnmatch

from . import report, steady_writer
from .rounds import measure
from .rows import ROWS
from .stores import selected_stores

TITLES = {name: row.title for name, row in ROWS.items()} | {steady_writer.NAME: steady_writer.TITLE}
__doc__ += "\n".join(f"    {name:20}{title}" for name, title in TITLES.items())


def main(patterns: tuple[str, ...]) -> str | int:
    if unknown := [pattern for pattern in patterns if not fnmatch.filter(TITLES, pattern)]:
        return f"there is no row {unknown[0]}; use {', '.join(TITLES)}"
    names = {name for pattern in patterns for name in fnmatch.filter(TITLES, pattern)} or set(ROWS)
    results = {}
    with selected_stores() as stores:
        try:
            for name in filter(names.__contains__, ROWS):
                results[name] = measure(name, ROWS[name], stores)
        finally:
            # A row that fails should not cost the results of the earlier ones.
            report.print_table(results)
        if steady_writer.NAME in names:
            steady_writer.measure_and_print(stores)
    return 0
