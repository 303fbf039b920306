"""Copies the strings of a Redis database to RushKV, with their times to live. docs/guides/coming-from-redis.md shows how to run it.

The exit code is 0 if all keys were copied, and 3 if some were left out.
"""

import collections
import sys

import redis

import rushkv

KEY_BYTES_MAX = 4096
VALUE_BYTES_MAX = 1024 * 1024
BATCH_BYTES = 1024 * 1024

# One script is one instant, so a value and its time to live belong together. Large values stay where they are.
READ = f"""
local kind = redis.call("TYPE", KEYS[1]).ok
if kind ~= "string" then return {{kind}} end
if #KEYS[1] == 0 or #KEYS[1] > {KEY_BYTES_MAX} or redis.call("STRLEN", KEYS[1]) > {VALUE_BYTES_MAX} then return {{"wrong size"}} end
return {{kind, redis.call("GET", KEYS[1]), redis.call("PTTL", KEYS[1])}}
"""


def copy(source, target):
    """Return how many keys were copied, and how many of each kind were left out."""
    read, copied, left_out, cursor = source.register_script(READ), 0, collections.Counter(), None
    while cursor != 0:
        cursor, keys = source.scan(cursor or 0, count=200)
        reads = source.pipeline(transaction=False)
        for key in keys:
            read(keys=[key], client=reads)
        puts, size = [], 0
        for key, (kind, *found) in zip(keys, reads.execute()):
            if found:
                value, ttl_ms = found
                # -1 means that the key does not expire.
                puts.append(rushkv.Put(key, value, ttl=None if ttl_ms < 0 else max(ttl_ms, 1) / 1000))
                size += len(key) + len(value)
            # "none" means that the key has expired or was deleted since the scan.
            elif kind != b"none":
                left_out[kind.decode()] += 1
            if size >= BATCH_BYTES or len(puts) == 1000:
                copied, puts, size = copied + len(target.batch(puts)), [], 0
        copied += len(target.batch(puts))
    return copied, left_out


def main():
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: copy_from_redis.py redis://HOST:PORT/DATABASE")
    try:
        copied, left_out = copy(redis.from_url(sys.argv[1]), rushkv.connect(timeout=60))
    except (redis.RedisError, rushkv.Error, ValueError) as error:
        sys.exit(f"the copy is incomplete: {error}")
    print(f"copied: {copied}")
    for kind, count in sorted(left_out.items()):
        print(f"left out ({kind}): {count}")
    sys.exit(3 if left_out else 0)


if __name__ == "__main__":
    main()
