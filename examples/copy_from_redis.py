"""Copies the strings of a Redis database to RushKV, with their times to live. docs/guides/coming-from-redis.md shows how to run it.

From a Redis Cluster, it copies all shards. The exit code is 0 if all keys were copied, and 3 if some were left out.
"""

import collections
import sys
import urllib.parse

import redis

import rushkv

KEY_BYTES_MAX = 4096
VALUE_BYTES_MAX = 1024 * 1024
BATCH_BYTES = 1024 * 1024
TTL_MS_MAX = 1000 * 365 * 86_400 * 1000
SLOTS = 16384


def is_cluster(source: redis.Redis) -> bool:
    """Every user may send HELLO. Redis 5 lacks it, but has no users either."""
    try:
        hello = source.execute_command("HELLO")
    except redis.ResponseError:
        return bool(source.info("cluster").get("cluster_enabled"))
    fields = hello if isinstance(hello, dict) else dict(zip(hello[::2], hello[1::2]))
    return fields.get(b"mode") == b"cluster"


def shards(url: str) -> list[tuple[str, int, int]]:
    """Return the URL of the master for each range of slots, with the first and the last slot. A single server has all."""
    source, parts = redis.from_url(url), urllib.parse.urlsplit(url)
    if not is_cluster(source):
        return [(url, 0, SLOTS - 1)]
    try:
        slots = source.execute_command("CLUSTER", "SLOTS")
    except redis.exceptions.NoPermissionError:
        raise ValueError("this is a Redis Cluster; to find its shards, the user needs +cluster|slots") from None
    login, at, _ = parts.netloc.rpartition("@")
    found = []
    for first, last, (host, port, *_), *_ in slots:
        # A node may not know its own address.
        name = host.decode() if host else parts.hostname
        address = f"[{name}]:{port}" if ":" in name else f"{name}:{port}"
        found.append((parts._replace(netloc=login + at + address).geturl(), first, last))
    if sum(last - first + 1 for _, first, last in found) != SLOTS:
        raise ValueError("some slots of the Redis Cluster have no master")
    return sorted(found)


def read(source, keys, *commands):
    """Return each key with the results of these commands. A user who may only read can run neither scripts nor MULTI."""
    reads = source.pipeline(transaction=False)
    for key in keys:
        for command in commands:
            reads.execute_command(command, key)
    results = reads.execute(raise_on_error=False)
    for result in results:
        if isinstance(result, Exception) and not str(result).startswith("WRONGTYPE"):
            raise result
    return zip(keys, *(results[at :: len(commands)] for at in range(len(commands))))


def copy(source, target):
    """Return how many keys were copied, and how many of each kind were left out."""
    copied, left_out, cursor = 0, collections.Counter(), None

    def leave_out(key, reason):
        print(f"left out {key[:100]!r}: {reason}", file=sys.stderr)
        left_out[reason] += 1

    while cursor != 0:
        cursor, keys = source.scan(cursor or 0, count=200)
        # Large values stay where they are.
        fitting = []
        for key, kind, length in read(source, keys, "TYPE", "STRLEN"):
            if kind == b"string" and 0 < len(key) <= KEY_BYTES_MAX and length <= VALUE_BYTES_MAX:
                fitting.append(key)
            # "none" means that the key has expired or was deleted since the scan.
            elif kind != b"none":
                leave_out(key, "wrong size" if kind == b"string" else kind.decode())
        puts, size = [], 0
        for key, value, ttl_ms in read(source, fitting, "GET", "PTTL"):
            if ttl_ms > TTL_MS_MAX:
                leave_out(key, "expires in more than 1000 years")
            elif isinstance(value, Exception):
                leave_out(key, "type has changed")
            # -2 means that the key is gone, and -1 that it does not expire.
            elif value is not None and ttl_ms != -2:
                puts.append(rushkv.Put(key, value, ttl=None if ttl_ms < 0 else max(ttl_ms, 1) / 1000))
                size += len(key) + len(value)
            if size >= BATCH_BYTES or len(puts) == 1000:
                copied, puts, size = copied + len(target.batch(puts)), [], 0
        copied += len(target.batch(puts))
    return copied, left_out


def copy_all(url: str, target: rushkv.Client) -> tuple[int, collections.Counter[str]]:
    """Like `copy`, for each master."""
    before = shards(url)
    copied, left_out = 0, collections.Counter()
    for master in sorted({master for master, _, _ in before}):
        more, more_left_out = copy(redis.from_url(master), target)
        copied += more
        left_out += more_left_out
    # Keys may have moved to a master that was already copied.
    if shards(url) != before:
        raise ValueError("the shards of the Redis Cluster have changed; run the script again")
    return copied, left_out


def main():
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: copy_from_redis.py redis://HOST:PORT/DATABASE")
    try:
        copied, left_out = copy_all(sys.argv[1].strip(), rushkv.connect(timeout=60))
    except (redis.RedisError, rushkv.Error, TypeError, ValueError) as error:
        sys.exit(f"the copy is incomplete: {error}")
    print(f"copied: {copied}")
    for kind, count in sorted(left_out.items()):
        print(f"left out ({kind}): {count}")
    sys.exit(3 if left_out else 0)


if __name__ == "__main__":
    main()
