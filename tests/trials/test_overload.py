"""Overloads a cluster that has no fault, and checks that no node becomes impaired. README.md describes the trial."""

import os
import subprocess
import time

from harness import Cluster, binary

MINUTES = float(os.environ.get("MINUTES", 10))
ENGINE = os.environ.get("ENGINE", "fjall")

# Removing the keys would only take time.
KEEP = ["--keep", "--reuse"]

# Each phase runs these arguments of `rushkv-cli bench` concurrently. A tag puts all keys into one partition.
PHASES = {
    "small calls": ["mixed --clients 1024 --keys 10000"],
    "large values": ["put --clients 128 --value-size 500000 --keys 500"],
    "one hot key": ["get --clients 1024 --keys 1 --prefix {hot}"],
    "scans of one partition": ["scan --clients 256 --records 1000 --keys 20000 --value-size 2000 --prefix {scan}"],
    "all together": [
        "batch --clients 64 --prefix batch",
        "put --clients 32 --value-size 500000 --keys 200 --prefix {large}",
        "scan --clients 64 --records 1000 --keys 20000 --prefix {scan}",
    ],
}


def is_impaired(node):
    return "\nrushkv_node_impaired 1" in node.get("/metrics")[1]


def test_overload_impairs_no_node():
    with Cluster(3, "cluster.partitions=4", f"storage.engine={ENGINE}") as cluster:
        for phase, workloads in PHASES.items():
            seconds = round(MINUTES * 60 / len(PHASES))
            bench = [binary("rushkv-cli"), "--server", cluster.servers, "bench", f"--duration={seconds}s", *KEEP]
            loads = [subprocess.Popen([*bench, *words.split()], stdin=subprocess.DEVNULL) for words in workloads]
            started = time.monotonic()
            try:
                while any(load.poll() is None for load in loads):
                    assert not any(map(is_impaired, cluster.nodes)), phase
                    assert time.monotonic() - started < seconds + 300, f"{phase} does not end"
                    time.sleep(1)
            finally:
                for load in loads:
                    load.kill()
                    load.wait()
            assert time.monotonic() - started >= seconds, f"{phase} has ended early"
        # The logs also show what has happened between two samples.
        for node in cluster.nodes:
            assert node.is_running() and "impaired" not in node.log_path.read_text(errors="replace"), node.log()
