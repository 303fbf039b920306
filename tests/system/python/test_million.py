"""Imports a million keys from a file, exports them, compares the result and times restarts, on both engines.

RUSHKV_LONG_KEYS sets another number of keys.

The export must contain exactly the records of the file, in key order. It must be identical after SIGKILL and a
restart, and after a stop and a restart.
"""

import base64
import contextlib
import hashlib
import itertools
import json
import os
import struct
import time

import pytest

from harness import disk_mib, memory_mib, single_node, temporary_directory

KEYS = int(os.environ.get("RUSHKV_LONG_KEYS", 1_000_000))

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
    assert len(table) == keys, f"the generator created {keys - len(table)} duplicate keys"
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
        assert last is None or key > last, f"line {number}: {key[:80]!r} does not come after {last[:80]!r}"
        last = key
        value = wanted.pop(key, None)
        assert value is not None, f"line {number}: {key[:80]!r} was never imported"
        assert value == digest(raw(line, "value")), f"line {number}: {key[:80]!r} has a wrong value"
    assert not wanted, f"{len(wanted)} keys are missing, such as {next(iter(wanted))[:80]!r}"


def sha256(path):
    hashed = hashlib.sha256()
    for line in records(path):
        hashed.update(line)
    return hashed.hexdigest()


@contextlib.contextmanager
def timed(what, node):
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.2f} s, then {disk_mib(node.data):.0f} MiB on disk")
    if node.is_running():
        print("  resident memory: {} MiB, at most {}".format(*memory_mib(node.process)))


def export(node):
    """Check the number of keys, write the file `export` in the node's home, and return its hash."""
    assert json.loads(node.cli("stats", "-o", "json").stdout)["key_count"] == KEYS
    with timed("export", node):
        node.cli("export", "--force", node.home / "export", timeout=COMMAND_SECONDS)
    return sha256(node.home / "export")


def start(node):
    with timed("start", node):
        node.start()
        node.await_ready(120, every=0.005)


@pytest.fixture(scope="module")
def source():
    """Both engines import the same file."""
    with temporary_directory() as directory:
        write_file(directory / "records.jsonl", KEYS)
        yield directory / "records.jsonl"


def test_the_export_equals_the_import(engine, source):
    with single_node(engine) as node:
        with timed("import", node):
            done = json.loads(node.cli("import", source, "-o", "json", timeout=COMMAND_SECONDS).stdout)
        assert (done["written"], done["complete"]) == (KEYS, True)
        first = export(node)
        compare(node.home / "export", KEYS)

        node.kill()
        start(node)
        assert export(node) == first

        with timed("stop", node):
            node.stop()
        assert node.process.returncode == 0, node.log()
        start(node)
        assert export(node) == first
