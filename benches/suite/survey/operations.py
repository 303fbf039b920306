"""The operations that this script times itself. Each one checks its result, and returns its seconds without the check."""

import os
import pathlib
import tempfile
import time

from .cluster import Cluster, expect
from .settings import NEIGHBOUR_KEYS, Records


def get(cluster: Cluster, records: Records) -> float:
    seconds, value = cluster.get(cluster.a_key)
    expect("bytes in the value", len(value), records.value_bytes)
    return seconds


def put(cluster: Cluster, records: Records) -> float:
    value = os.urandom(records.value_bytes // 2).hex()
    seconds = cluster.put(cluster.a_key, value)
    expect("the value after a put", cluster.get(cluster.a_key)[1], value)
    return seconds


def count(cluster: Cluster, records: Records) -> float:
    seconds, keys = cluster.count(records.prefix)
    expect("counted keys", keys, records.keys)
    return seconds


def list_keys(cluster: Cluster, records: Records) -> float:
    seconds, keys = cluster.list_keys(records.prefix)
    expect("listed keys", keys, records.keys)
    return seconds


def export(cluster: Cluster, records: Records) -> float:
    seconds, keys = cluster.export(records.prefix)
    expect("exported keys", keys, records.keys)
    return seconds


def import_records(cluster: Cluster, records: Records) -> float:
    records = records.under_fresh_prefix()
    seconds = cluster.import_records(records)
    cluster.check_keys(records, records.keys)
    cluster.settle()
    return seconds


def delete(cluster: Cluster, records: Records) -> float:
    records = records.under_fresh_prefix()
    cluster.load(records)
    cluster.settle()
    seconds, keys = cluster.delete(records.prefix)
    expect("deleted keys", keys, records.keys)
    cluster.check_keys(records, 0)
    return seconds


def back_up(cluster: Cluster, records: Records) -> float:
    with tempfile.TemporaryDirectory(dir=cluster.scratch) as directory:
        seconds, keys = cluster.back_up(pathlib.Path(directory, "backup"))
    # The probe of the start has written one more key.
    expect("keys in the backup", keys, records.keys + NEIGHBOUR_KEYS + 1)
    return seconds


def restore(cluster: Cluster, records: Records) -> float:
    backup = cluster.scratch / "backup"
    if not backup.exists():
        cluster.back_up(backup)
    with cluster.sibling() as restored:
        started = time.perf_counter()
        restored.start_from(backup)
        seconds = restored.wait_until(lambda address: restored.try_get(address, cluster.a_key)) - started
        restored.check_keys(records, records.keys)
    cluster.peak_mib = max(cluster.peak_mib, restored.peak_mib)
    return seconds


def restart(cluster: Cluster, records: Records) -> float:
    cluster.kill()
    started = time.perf_counter()
    cluster.start()
    seconds = cluster.wait_until(cluster.try_put) - started
    cluster.check_keys(records, records.keys)
    cluster.settle()
    return seconds
