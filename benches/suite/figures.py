"""Functions shared by the benchmark scripts: tables, information about the machine, and the load generator."""

import functools
import json
import os
import pathlib
import platform
import sys
import tempfile
import time

from harness import run

CARGO = os.environ.get("CARGO", "cargo")
VALUE_BYTES = int(os.environ.get("VALUE_BYTES", "128"))


def data_options(value_bytes):
    """Returns the options of `benches/peers` for its records. There are fewer of them if the values are large."""
    keys = 100_000 if value_bytes <= 128 else 20_000
    return ["--keys", str(keys), "--value-bytes", str(value_bytes)]


def progress(text):
    print(text, file=sys.stderr, flush=True)


def table(head, rows):
    print("| " + " | ".join(head) + " |")
    print("|---" * len(head) + "|")
    for row in rows:
        print("| " + " | ".join(str(cell) for cell in row) + " |")
    print(flush=True)


def load():
    return os.getloadavg()[0]


def used_s(pids):
    """Returns the CPU time that the processes have used, in seconds."""
    fields = [pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")


def thousands(rate):
    return f"{rate / 1000:.1f} k" if rate < 99_950 else f"{rate / 1000:.0f} k"


def fdatasync_us(directory, count=4000):
    """Overwrites 4 KiB of an existing file and calls fdatasync, `count` times. Returns the sorted latencies."""
    block = os.urandom(4096)
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(count):
            file.write(block)
        file.flush()
        os.fsync(file.fileno())
        latencies = []
        for number in range(count):
            began = time.perf_counter()
            os.pwrite(file.fileno(), block, number * 4096)
            os.fdatasync(file.fileno())
            latencies.append((time.perf_counter() - began) * 1e6)
    return sorted(latencies)


def machine():
    model = next(
        (line.split(":", 1)[1].strip() for line in open("/proc/cpuinfo", encoding="utf-8") if "model name" in line),
        platform.machine(),
    )
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 30
    kind = run(["findmnt", "-no", "FSTYPE", "-T", "/var/tmp"]).stdout.strip()
    sync = fdatasync_us("/var/tmp")

    def at(share):
        return f"{sync[int((len(sync) - 1) * share)] / 1000:.2f} ms"

    print("### machine\n")
    table(
        ["property", "value"],
        [
            ["date", time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())],
            ["commit", run(["git", "describe", "--always", "--dirty"]).stdout.strip()],
            ["processor", f"{os.cpu_count()} cores, {model}"],
            ["memory", f"{memory} GiB"],
            ["kernel", platform.release()],
            ["file system", kind],
            ["write of 4 KiB + fdatasync", f"p50 {at(0.5)}, p99 {at(0.99)}, max {at(1)}"],
            ["load before", f"{load():.2f}"],
        ],
    )


@functools.cache
def peers_binary():
    """Returns the path of the load generator `peers`: $PEERS, or a new build."""
    if given := os.environ.get("PEERS"):
        return str(pathlib.Path(given).resolve())
    argv = [CARGO, "build", "--locked", "--release", "--package", "rushkv-benches", "--message-format=json"]
    lines = run(argv, timeout=1800).stdout.splitlines()
    found = [json.loads(line) for line in lines if '"executable":"' in line]
    return next(line["executable"] for line in found if line["target"]["name"] == "peers")


def last_json(text):
    return json.loads(text.strip().splitlines()[-1])
