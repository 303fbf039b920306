"""Runs the requests of the shared scenarios with the asyncio client. ../../scenarios/README.md describes them."""

import asyncio
import json
import sys

import rushkv

KINDS = [
    (asyncio.CancelledError, "cancelled"),
    (ValueError, "invalid"),
    (rushkv.AccessDenied, "denied"),
    (rushkv.ConditionFailed, "condition"),
    (rushkv.Unavailable, "unavailable"),
    (rushkv.OutcomeUnknown, "unknown"),
    (rushkv.SnapshotExpired, "expired"),
    (rushkv.WatchReset, "reset"),
    (rushkv.LockLost, "lost"),
    (Exception, "bug"),
]
client = rushkv.asyncio.connect()
handles = {}


async def run_steps(tx, steps, lock):
    if lock:
        tx.require(lock.condition)
    reads = []
    for verb, *words in steps:
        try:
            if verb == "get":
                reads.append([value and value.decode() for value in await tx.get_many(words)])
            elif verb == "scan":
                reads.append([record.value.decode() for record in await tx.scan(*words, limit=2)])
            else:
                getattr(tx, verb)(*words)
        except rushkv.Error:
            reads.append([])
    return reads


async def audit(snapshot, prefix):
    scanned = [record async for record in snapshot.scan(prefix)]
    fetched = await snapshot.get_many(record.key for record in scanned)
    return [[record.value.decode() for record in scanned], [value.decode() for value in fetched]]


async def run(request):
    kv, key, handle = client.with_timeout(request["timeout"]), request.get("key"), request.get("handle")
    match request["op"], handles.get(handle):
        case "snapshot", _:
            handles[handle] = await kv.snapshot(request["prefix"])
        case "audit", None:
            return await kv.transact_read_only(lambda snapshot: audit(snapshot, request["prefix"]), request["prefix"])
        case "audit", snapshot:
            return await audit(snapshot, request["prefix"])
        case "get", snapshot:
            value = await (snapshot or kv).get(key)
            return None if value is None else value.decode()
        case "put", _:
            await kv.put(key, request["value"], ttl=request.get("ttl"))
        case "add", _:
            return await kv.add(key)
        case "transfer", _:

            async def transfer(tx):
                for name, amount in ((request["from"], -1), (request["to"], 1)):
                    tx.put(name, int(await tx.get(name) or 0) + amount)

            await kv.transact(transfer)
        case "take", _:

            async def take(tx):
                for job in await tx.scan(request["prefix"], limit=1):
                    tx.delete(job.key)
                    tx.add(key)
                    return job.key.decode()

            return await kv.transact(take)
        case "transact", lock:
            return await kv.transact(lambda tx: run_steps(tx, request["steps"], lock))
        case "scan", _:
            handles[handle] = kv.scan(request["prefix"])
            await anext(handles[handle])
        case "finish_scan", scan:
            return len([None async for _ in scan])
        case "watch", _:
            position = handles[request["position_of"]].position if "position_of" in request else b""
            handles[handle] = await kv.watch(
                request["prefix"], changes_only=request.get("changes_only", False), position=position
            )
            if "then_put" in request:
                await kv.put(request["then_put"], "")
        case "next", watch:
            event = await anext(watch)
            return [event.kind, event.key.decode(), event.value.decode()]
        case "lock", _:
            handles[handle] = await kv.lock(
                key, ttl=request["ttl"], wait=request.get("wait"), value=request.get("value")
            ).acquire()
            return handles[handle].fencing_token
        case "register", _:
            handles[handle] = await kv.register(key, request["value"], ttl=request["ttl"])
        case "held", lease:
            return lease.held if isinstance(lease, rushkv.asyncio.Lock) else lease.registered
        case "losses", registration:
            return registration.losses
        case "close", _:
            await handles.pop(handle).__aexit__(None, None, None)


async def respond(request):
    # Unlike `wait_for`, this cancels a call that has started, however short the time is.
    cancel = asyncio.current_task().cancel
    timer = (
        asyncio.get_running_loop().call_later(request["cancel_after"], cancel) if "cancel_after" in request else None
    )
    try:
        response = {"ok": await run(request)}
    except (Exception, asyncio.CancelledError) as error:
        response = {"error": next(name for kind, name in KINDS if isinstance(error, kind)), "message": repr(error)}
    if timer:
        timer.cancel()
    print(json.dumps({"id": request["id"], **response}), flush=True)


async def main():
    lines, tasks = asyncio.StreamReader(limit=1 << 22), set()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        task = asyncio.create_task(respond(json.loads(line)))
        tasks.add(task)
        task.add_done_callback(tasks.discard)


asyncio.run(main())
