"""Selects the stores that the survey compares."""

import contextlib
import functools
import os
import pathlib
from collections.abc import Callable, Iterator

from .. import clusters
from ..transactions import generator
from .cluster import Cluster
from .etcd_cluster import EtcdCluster
from .rushkv_cluster import RushkvCluster

# The function that makes a new cluster, by the name of the store.
type Stores = dict[str, Callable[[], Cluster]]


@contextlib.contextmanager
def selected_stores() -> Iterator[Stores]:
    before, partitions = os.environ.get("BEFORE"), os.environ.get("PARTITIONS")
    with generator("survey") as program:
        rushkv = functools.partial(RushkvCluster, program)
        partitioned = [f"RUSHKV__CLUSTER__PARTITIONS={partitions}"]
        stores: Stores = {"rushkv": lambda: rushkv(None, [])}
        if clusters.program_from("ETCD"):
            stores["etcd"] = lambda: EtcdCluster(program)
        if partitions:
            stores["partitioned"] = lambda: rushkv(None, partitioned)
        if before:
            build = pathlib.Path(before).resolve()
            stores["before"] = lambda: rushkv(build, [])
            if partitions:
                stores["before, partitioned"] = lambda: rushkv(build, partitioned)
        yield stores
