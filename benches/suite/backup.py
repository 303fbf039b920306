"""Measures backups and restores of three nodes.

    make build MODE=release && benches/run backup    # MIB=1024

The values have 1 KiB. The backups are encrypted, and go to a directory on tmpfs.
"""

import asyncio
import contextlib
import os
import pathlib
import random
import re
import statistics
import subprocess
import tempfile
import time

from harness import Cluster, binary, poll, run

from .figures import last_json, table

MIB = int(os.environ.get("MIB", "1024"))
CLIENTS, WRITES_PER_S = 20, 2000


def ctl(nodes, *words):
    return [binary("rushkvctl"), "-o", "json", "-s", ",".join(node.address for node in nodes), *words]


def timed(argv):
    """Returns the MiB per second and the peak memory in MiB."""
    started, tool = time.monotonic(), subprocess.Popen(argv, stdout=subprocess.PIPE)
    _, status, usage = os.wait4(tool.pid, 0)
    assert status == 0
    return last_json(tool.stdout.read())["key_count"] / 1024 / (time.monotonic() - started), usage.ru_maxrss / 1024


async def p99_ms(nodes, seconds):
    """Sends puts at a steady rate."""
    latencies, started = [], time.monotonic()

    async def client(number):
        reader, writer = await asyncio.open_connection("127.0.0.1", nodes[number % len(nodes)].port)
        for turn in range(number, seconds * WRITES_PER_S, CLIENTS):
            await asyncio.sleep(started + turn / WRITES_PER_S - time.monotonic())
            sent = time.monotonic()
            writer.write(
                b"PUT /v1/kv/a%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1024\r\n\r\n" % random.randrange(10_000)
                + os.urandom(1024)
            )
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 20"), head
            await reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
            latencies.append(time.monotonic() - sent)
        writer.close()

    await asyncio.gather(*map(client, range(CLIENTS)))
    return sorted(latencies)[len(latencies) * 99 // 100] * 1000


@contextlib.contextmanager
def running(nodes, *words):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as target, subprocess.Popen(ctl(nodes, *words, target)) as tool:
        try:
            yield pathlib.Path(target)
        finally:
            tool.terminate()


def hold_p99_ms(nodes):
    counts = {}
    for node in nodes:
        for bound, count in re.findall(
            r'rushkv_raft_hold_duration_seconds_bucket{le="(.*)"} (\d+)', node.get("/metrics")[1]
        ):
            counts[float(bound)] = counts.get(float(bound), 0) + int(count)
    return min(bound for bound, count in counts.items() if count >= 0.99 * max(counts.values())) * 1000


def main(words):
    if words:
        return __doc__
    with tempfile.TemporaryDirectory(dir="/dev/shm") as target:
        os.environ["RUSHKV_BACKUP_KEY_FILE"] = f"{target}/backup.key"
        run([binary("rushkvctl"), "backup", "generate-key", os.environ["RUSHKV_BACKUP_KEY_FILE"]])
        with Cluster(3) as cluster:
            nodes = cluster.nodes
            load = [
                "bench",
                "batch",
                "--value-size=1k",
                "--keys=100000000",
                "-c8",
                f"-n{MIB * 8}",
                "-d1h",
                "--keep",
                "--timeout=1m",
                "-o",
                "json",
            ]
            written = 1000 * MIB / last_json(nodes[0].cli(*load, timeout=3600).stdout)["duration_ms"]
            time.sleep(20)
            saved, memory = timed(ctl(nodes, "backup", "create", target))
            quiet, busy = [], []
            for _ in range(3):
                quiet.append(asyncio.run(p99_ms(nodes, 10)))
                with running(nodes, "backup", "create", "--rate=10MiB"):
                    busy.append(asyncio.run(p99_ms(nodes, 10)))
            with running(nodes, "backup", "run", "--point-every=2s") as points:
                poll("the first point", lambda: list(points.glob("*/*.point")), 600)
                asyncio.run(p99_ms(nodes, 110))
            held = hold_p99_ms(nodes)
        with Cluster(3) as cluster:
            nodes = cluster.nodes
            restored, restore_memory = timed(ctl(nodes, "restore", target))
        run([binary("rushkvctl"), "backup", "verify", target], timeout=600)
    table(
        ["measurement", "result"],
        [
            ["backup", f"{saved:.0f} MiB/s, with {memory:.0f} MiB of memory"],
            [
                "restore",
                f"{restored:.0f} MiB/s ({restored / written:.2f} times `BatchWrite`), with {restore_memory:.0f} MiB of memory",
            ],
            [
                "p99 of 2,000 puts/s, without and with `--rate 10MiB`",
                f"{statistics.median(quiet):.1f} ms and {statistics.median(busy):.1f} ms",
            ],
            ["p99 of the time that a cut holds back these puts", f"at most {held:.0f} ms"],
        ],
    )
