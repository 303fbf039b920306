#!/usr/bin/env python3
"""Imports a million keys from a file, exports them, compares the result and times restarts, on both engines.

        tests/system/python/million.py [KEYS]   use a number other than 1,000,000 for a quick test

The export must contain exactly the records of the file, in key order. It must be identical after SIGKILL and a
restart, and after a stop and a restart.
"""

import base64
import contextlib
import hashlib
import itertools
import json
import os
import pathlib
import shutil
import signal
import struct
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import Failed, check, finish, note, poll, run
from harness.node import Node

KEYS = 1_000_000
ENGINES = ("fjall", "sled")

# Timeout for one import or export. A release build on an idle machine needs a tenth of this time.
COMMAND_SECONDS = 300


def record(n):
    """Return the key and the value of record number `n`, which are the same in every run."""
    draw = hashlib.blake2b(struct.pack("<Q", n), digest_size=64).digest()
    kind = n % 16
    if kind == 0:  # not UTF-8, with zero bytes, at the end of the key order
        key = b"\xff\x00" + draw[:4] + struct.pack(">Q", n)
    elif kind == 1:
        key = f"ключ/鍵/{n}/🦀".encode()
    elif kind == 2:  # needs escaping in JSON
        key = f'"quoted\\{n}"\n\t\x01'.encode()
    elif n % 4099 == 0:  # long
        key = f"long:{n}:".encode() + b"k" * 3000
    else:
        key = f"user:{draw[:6].hex()}:{n}".encode()
    if n % 11 == 0:
        value = b""
    elif n % 7 == 0:
        value = draw * 2  # 128 bytes, not UTF-8
    elif n % 10007 == 0:
        value = draw.hex().encode() * 512  # 64 KiB
    else:
        value = draw.hex().encode()  # 128 bytes
    return key, value


def field(name, data):
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def raw(line, name):
    if name in line:
        return line[name].encode()
    return base64.b64decode(line[f"{name}_base64"], validate=True)


def digest(value):
    return hashlib.blake2b(value, digest_size=12).digest()


def write_file(path, keys):
    """Write the records in the order of their numbers, which differs from the key order."""
    with open(path, "w", encoding="utf-8") as file:
        for n in range(keys):
            key, value = record(n)
            file.write(json.dumps({**field("key", key), **field("value", value)}, ensure_ascii=n % 2 == 0))
            file.write("\n")


def expected(keys):
    """Return every key with the digest of its value."""
    table = {}
    for n in range(keys):
        key, value = record(n)
        table[key] = digest(value)
    if len(table) != keys:
        raise Failed(f"the generator created {keys - len(table)} duplicate keys")
    return table


def records(path):
    """Yield the lines of an export without its header, which contains the time, and its trailer."""
    with open(path, "rb") as file:
        next(file)
        yield from (line for line, _ in itertools.pairwise(file))


def compare(path, keys):
    """Check that the export contains each record exactly once, in key order, and nothing else."""
    wanted = expected(keys)
    last = None
    for number, text in enumerate(records(path), 2):
        line = json.loads(text)
        key = raw(line, "key")
        if last is not None and key <= last:
            raise Failed(f"line {number}: {key[:80]!r} does not come after {last[:80]!r}")
        last = key
        value = wanted.pop(key, None)
        if value is None:
            raise Failed(f"line {number}: {key[:80]!r} was never imported")
        if value != digest(raw(line, "value")):
            raise Failed(f"line {number}: {key[:80]!r} has a wrong value")
    if wanted:
        raise Failed(f"{len(wanted)} keys are missing, such as {next(iter(wanted))[:80]!r}")


def sha256(path):
    hashed = hashlib.sha256()
    for line in records(path):
        hashed.update(line)
    return hashed.hexdigest()


def memory_mb(node):
    """Return the current and the peak resident memory."""
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text(encoding="ascii")
    fields = dict(line.split(":", 1) for line in status.splitlines())
    return tuple(int(fields[name].split()[0]) // 1024 for name in ("VmRSS", "VmHWM"))


def disk_mb(path):
    return int(run(["du", "-s", "--block-size=1M", path]).stdout.split()[0])


class Bench:
    """A node with one engine, its data directory, and the measurements."""

    def __init__(self, engine, scratch, keys):
        self.engine = engine
        self.scratch = scratch
        self.keys = keys
        self.node = None
        self.figures = {}

    def start(self, name=None):
        """Start the node. If `name` is given, store the time until the node is ready under this name."""
        began = time.monotonic()
        self.node = Node(self.scratch, ["--set", f"storage.engine={self.engine}"])
        poll("the node is ready", self.node._ready, 120, every=0.005)
        if name:
            self.figures[name] = round(time.monotonic() - began, 2)

    def stop(self, name=None):
        began = time.monotonic()
        self.node.stop()
        if self.node.process.returncode != 0:
            raise Failed(f"stopped with {self.node.process.returncode}:\n{self.node.log()}")
        if name:
            self.figures[name] = round(time.monotonic() - began, 2)

    def kill(self):
        os.kill(self.node.process.pid, signal.SIGKILL)
        self.node.process.wait(10)

    def timed(self, name, *words):
        began = time.monotonic()
        done = self.node.cli(*words, timeout=COMMAND_SECONDS)
        self.figures[name] = round(time.monotonic() - began, 1)
        return done

    def stats(self):
        return json.loads(self.node.cli("stats", "-o", "json").stdout)

    def import_(self, source):
        done = json.loads(self.timed("import_s", "import", source, "-o", "json").stdout)
        if (done["written"], done["complete"]) != (self.keys, True):
            raise Failed(f"{done}")
        self.count()
        rss, peak = memory_mb(self.node)
        data = self.scratch / "data"
        self.figures |= {"rss_after_import_mb": rss, "rss_peak_mb": peak, "disk_after_import_mb": disk_mb(data)}

    def count(self):
        counted = self.stats()["key_count"]
        if counted != self.keys:
            raise Failed(f"stats counts {counted} keys")

    def export(self, name):
        """Write the export to the file `export` in the scratch directory, and return its hash."""
        self.timed(name, "export", "--force", self.scratch / "export")
        return sha256(self.scratch / "export")

    def same(self, first):
        self.count()
        if self.export("export_again_s") != first:
            raise Failed("the export is not the same as before")


@contextlib.contextmanager
def bench(engine, keys):
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="rushkv-million-", dir="/var/tmp"))
    one = Bench(engine, scratch, keys)
    try:
        yield one
    finally:
        try:
            if one.node is not None:
                one.node.stop()
        finally:
            shutil.rmtree(scratch)


def through(engine, source, keys):
    """Run all checks with one engine, and print the measurements."""
    with bench(engine, keys) as one:
        with check(f"{engine}: import writes {keys} keys and stats counts them", needed=True):
            one.start()
            one.import_(source)
        with check(f"{engine}: the export contains the imported records in key order", needed=True):
            first = one.export("export_s")
            compare(one.scratch / "export", keys)
        with check(f"{engine}: the export is identical after kill -9 and a restart", needed=True):
            one.kill()
            one.start("restart_after_kill_s")
            one.figures["rss_after_restart_mb"] = memory_mb(one.node)[0]
            one.same(first)
        with check(f"{engine}: the export is identical after a stop and a restart", needed=True):
            one.stop("stop_s")
            one.figures["disk_stopped_mb"] = disk_mb(one.scratch / "data")
            one.start("restart_after_stop_s")
            one.same(first)
        note("  ".join(f"{name} {value}" for name, value in one.figures.items()))


def main(keys):
    """All engines import the same file."""
    with tempfile.TemporaryDirectory(prefix="rushkv-million-", dir="/var/tmp") as scratch:
        source = pathlib.Path(scratch) / "records.jsonl"
        write_file(source, keys)
        size = source.stat().st_size
        note(f"{keys} records, {size >> 20} MiB of JSON lines")
        for engine in ENGINES:
            through(engine, source, keys)


if __name__ == "__main__":
    finish(lambda: main(int(sys.argv[1]) if len(sys.argv) > 1 else KEYS))
