"""Takes one sample for benches/run survey, with our library or with aetcd. ../../suite/survey/libraries.py has the arguments."""

import asyncio
import json
import os
import pathlib
import random
import sys
import time
from collections.abc import Awaitable, Callable

import aetcd  # type: ignore[import-not-found]

import rushkv.asyncio

WARM_UP_SECONDS = 0.5
VALUE = os.urandom(100)

type Get = Callable[[bytes], Awaitable[bytes | None]]
type Put = Callable[[bytes, bytes], Awaitable[object]]


def connect(name: str, addresses: str) -> tuple[Get, Put]:
    if name != "etcd":
        kv = rushkv.asyncio.connect(addresses)
        return kv.get, kv.put
    # aetcd takes only one address.
    host, port = addresses.split(",")[0].split(":")
    client = aetcd.Client(host, int(port))

    async def get(key: bytes) -> bytes:
        return bytes((await client.get(key)).value)

    return get, client.put


async def main(name: str, addresses: str, key_file: str, workload: str, callers: str, seconds: str) -> None:
    get, put = connect(name, addresses)
    keys = pathlib.Path(key_file).read_bytes().split()

    async def call(deadline: float) -> int:
        operations = 0
        while time.monotonic() < deadline:
            key = random.choice(keys)
            if workload == "put":
                await put(key, VALUE)
            elif len(await get(key) or b"") != len(VALUE):
                raise ValueError(f"{key!r} has a wrong value")
            operations += 1
        return operations

    await get(keys[0])
    for length in WARM_UP_SECONDS, float(seconds):
        start = time.monotonic()
        operations = sum(await asyncio.gather(*(call(start + length) for _ in range(int(callers)))))
    print(json.dumps({"operations": operations, "seconds": time.monotonic() - start}))


asyncio.run(main(*sys.argv[1:]))
