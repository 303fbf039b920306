"""Runs the requests of the shared scenarios with the asyncio client. ../../scenarios/README.md describes them."""

import asyncio
import collections
import contextlib
import json
import logging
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
CONDITIONS = {
    "exists": rushkv.Exists,
    "absent": rushkv.Absent,
    "value": rushkv.HasValue,
    "etag": rushkv.HasEtag,
    "create_revision": lambda key, revision: rushkv.HasCreateRevision(key, int(revision)),
}
# Without a limit, the soak would take the logs and calls for a leak of the library.
LINES_MAX = 1000

handles = {}
logs = collections.deque(maxlen=LINES_MAX)
calls = collections.deque(maxlen=LINES_MAX)


class Journal(logging.Handler):
    def emit(self, record):
        logs.append(record.getMessage())


@contextlib.contextmanager
def on_call(call):
    calls.append(call.operation)
    yield


logging.basicConfig(level=logging.INFO, handlers=[Journal()])
client = rushkv.asyncio.connect(on_call=on_call)


def kind_of(error):
    return next(name for kind, name in KINDS if isinstance(error, kind))


def pick(fields, *names):
    return {name: fields[name] for name in names if name in fields}


def arguments(write):
    """A method of the client and its class take the same ones."""
    own = {"put": ["value", "ttl", "keep_ttl"], "touch": ["ttl"], "add": ["delta", "ttl"]}.get(write["kind"], [])
    precondition = write.get("if", "")
    known = {"": {}, "absent": {"if_absent": True}, "exists": {"if_exists": True}}
    return pick(write, "key", *own) | known.get(precondition, {"if_etag": precondition})


def operations(writes):
    return [getattr(rushkv, write["kind"].title())(**arguments(write)) for write in writes]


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
        case "write", _:
            await getattr(kv, request["write"]["kind"])(**arguments(request["write"]))
        case "batch", _:
            try:
                results = await kv.batch(operations(request["then"]))
            except rushkv.BatchFailed as failed:
                results = failed.results
            return [kind_of(result) if isinstance(result, Exception) else "ok" for result in results]
        case "txn", _:
            when = [CONDITIONS[test](*words) for test, *words in request["when"]]
            branches = {name: operations(request[name]) for name in ("then", "otherwise")}
            return (await kv.txn(when=when, **branches)).succeeded
        case "record", _:
            record = await kv.get_record(key, **pick(request, "ttl", "stale"))
            return record and pick(record._asdict(), "etag", "create_revision", "ttl") | {
                "value": record.value.decode()
            }
        case "get_many", _:
            return [value and value.decode() for value in await kv.get_many(request["keys"])]
        case "list", _:
            records = kv.scan(**pick(request, "start", "end", "limit", "keys_only", "reverse", "stale"))
            return [[record.key.decode(), record.value.decode()] async for record in records]
        case "count", _:
            return await kv.count(**pick(request, "start", "end"))
        case "count_by_prefix", _:
            counts = await kv.count_by_prefix(**pick(request, "prefix", "separator", "depth"))
            return {prefix.decode(): count for prefix, count in counts.items()}
        case "delete_range", _:
            return await kv.delete_range(**pick(request, "start", "end"))
        case "begin_deletion", _:
            return list((await kv.begin_deletion(**pick(request, "start", "end"))).token)
        case "resume_deletion", _:
            return await kv.resume_deletion(**pick(request, "start", "end"), token=bytes(request["token"])).finish()
        case "live_map", _:
            handles[handle] = await kv.live_map(request["prefix"])
        case "lookup", live_map:
            value = live_map.get(key)
            return value and value.decode()
        case "logs", _:
            return list(logs)
        case "calls", _:
            return list(calls)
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
            options = pick(request, "changes_only", "keys_only", "touches", "synced")
            handles[handle] = await kv.watch(request["prefix"], position=position, **options)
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
        response = {"error": kind_of(error), "message": repr(error)}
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
