/** Runs the requests of the shared scenarios. ../../scenarios/README.md describes them. */

import { createInterface } from "node:readline";
import * as rushkv from "../src/index.ts";
import type { Json } from "../src/wire.ts";

const KINDS: [typeof rushkv.RushKVError, string][] = [
  [rushkv.InvalidArgumentError, "invalid"],
  [rushkv.AccessDeniedError, "denied"],
  [rushkv.ConditionFailedError, "condition"],
  [rushkv.LockTakenError, "condition"],
  [rushkv.UnavailableError, "unavailable"],
  [rushkv.OutcomeUnknownError, "unknown"],
  [rushkv.SnapshotExpiredError, "expired"],
  [rushkv.LockLostError, "lost"],
];
const LINES_MAX = 1000;

class Reset extends Error {}

const handles = new Map<number, Json>();
const logs: string[] = [];
const calls: string[] = [];

function keep(lines: string[], line: string): void {
  if (lines.push(line) > LINES_MAX) lines.shift();
}

const kv = rushkv.connect(undefined, {
  logger: { info: (line) => keep(logs, line), warn: (line) => keep(logs, line) },
  onCall: ({ operation }, run) => {
    keep(calls, operation);
    return run();
  },
});

const kindOf = (error: unknown) =>
  error instanceof Reset ? "reset" : (KINDS.find(([Class]) => error instanceof Class)?.[1] ?? "bug");
const ms = (seconds: number | undefined) => (seconds === undefined ? undefined : seconds * 1000);
const text = (value: Buffer | undefined) => value?.toString() ?? null;
const rangeOf = ({ start = "", end = "" }: Json) => ({ start, end });

function writeOf({ kind, key, value, delta, ttl, keep_ttl, if: test }: Json): Json {
  const precondition =
    test === "absent" ? { ifAbsent: true } : test === "exists" ? { ifExists: true } : test ? { ifEtag: test } : {};
  return { kind, key, value, delta, ttl: ms(ttl), keepTtl: keep_ttl, ...precondition };
}

function conditionOf([test, key, word]: [string, string, string]): rushkv.Condition {
  if (test === "value") return { key, value: word };
  if (test === "etag") return { key, etag: word };
  if (test === "create_revision") return { key, createRevision: BigInt(word) };
  return { key, exists: test === "exists" };
}

function writeAlone({ kind, key, value, delta, ...options }: Json): Promise<unknown> {
  if (kind === "put") return kv.put(key, value, options);
  if (kind === "add") return kv.add(key, delta, options);
  if (kind === "touch") return kv.touch(key, options.ttl, options);
  return kind === "delete" ? kv.delete(key, options) : kv.persist(key, options);
}

async function runSteps(tx: rushkv.Transaction, steps: [string, string, ...string[]][], lock?: rushkv.Lock) {
  if (lock) tx.require(lock.condition);
  const reads = [];
  for (const [verb, key, ...words] of steps) {
    if (verb === "get") reads.push((await tx.getMany([key, ...words]).catch(() => [])).map(text));
    if (verb === "scan")
      reads.push((await tx.scan({ prefix: key }, { limit: 2 }).catch(() => [])).map(({ value }) => text(value)));
    if (verb === "put") tx.put(key, words[0] ?? "");
    if (verb === "add") tx.add(key);
    if (verb === "delete") tx.delete(key);
  }
  return reads;
}

async function audit(snapshot: rushkv.Snapshot, prefix: string, options: rushkv.CallOptions) {
  const scanned = await Array.fromAsync(snapshot.scan({ prefix }, options));
  const fetched = await snapshot.getMany(
    scanned.map(({ key }) => key),
    options,
  );
  return [scanned.map(({ value }) => text(value)), fetched.map(text)];
}

async function run(request: Json, signal: AbortSignal): Promise<unknown> {
  const { key, prefix, handle, stale } = request;
  const options = { timeout: ms(request.timeout), signal };
  const ttl = ms(request.ttl);
  const opened = handles.get(handle);
  const open = async (opening: Promise<unknown>) => void handles.set(handle, await opening);
  switch (request.op) {
    case "get":
      return text(await (opened ?? kv).get(key, options));
    case "put":
      return void (await kv.put(key, request.value, { ...options, ttl }));
    case "add":
      return Number(await kv.add(key, 1, options));
    case "write":
      return void (await writeAlone({ ...writeOf(request.write), ...options }));
    case "batch": {
      const results = await kv.batch(request.then.map(writeOf), options).catch((error) => {
        if (error instanceof rushkv.BatchError) return error.results;
        throw error;
      });
      return results.map((result) => (result instanceof Error ? kindOf(result) : "ok"));
    }
    case "txn": {
      const txn = {
        when: request.when.map(conditionOf),
        run: request.then.map(writeOf),
        otherwise: request.otherwise.map(writeOf),
      };
      return (await kv.txn(txn, options)).succeeded;
    }
    case "record": {
      const entry = await kv.getEntry(key, { ...options, ttl, stale });
      return (
        entry && {
          value: text(entry.value),
          etag: entry.etag,
          create_revision: Number(entry.createRevision),
          ttl: (entry.ttl ?? 0) / 1000,
        }
      );
    }
    case "get_many":
      return (await kv.getMany(request.keys, options)).map(text);
    case "list": {
      const { limit, keys_only: keysOnly, reverse } = request;
      const entries = kv.scan(rangeOf(request), { ...options, limit, keysOnly, reverse, stale });
      return Array.fromAsync(entries, (entry) => [entry.key, text(entry.value)]);
    }
    case "count":
      return Object.values(await kv.count(rangeOf(request), options));
    case "count_by_prefix": {
      const counts = await kv.countByPrefix(prefix, { ...options, separator: request.separator, depth: request.depth });
      return Object.fromEntries(counts.entries().map(([name, count]) => [name, Object.values(count)]));
    }
    case "delete_range":
      return kv.deleteRange(rangeOf(request), options);
    case "begin_deletion":
      return [...Buffer.from(await kv.beginDeletion(rangeOf(request), options))];
    case "resume_deletion":
      return kv.deleteRange(rangeOf(request), { ...options, token: Buffer.from(request.token).toString() });
    case "transfer":
      return kv.transact(async (tx) => {
        const [from, to] = await tx.getMany([request.from, request.to]);
        tx.put(request.from, String(Number(from ?? 0) - 1));
        tx.put(request.to, String(Number(to ?? 0) + 1));
      }, options);
    case "take":
      return kv.transact(async (tx) => {
        const [job] = await tx.scan({ prefix }, { limit: 1 });
        if (job) tx.delete(job.key);
        if (job) tx.add(key);
        return job?.key;
      }, options);
    case "transact":
      return kv.transact((tx) => runSteps(tx, request.steps, opened), options);
    case "snapshot":
      return open(kv.snapshot({ prefix }, options));
    case "audit": {
      if (opened) return audit(opened, prefix, options);
      await using snapshot = await kv.snapshot({ prefix }, options);
      return await audit(snapshot, prefix, options);
    }
    case "scan":
      handles.set(handle, kv.scan({ prefix }, options));
      return void (await handles.get(handle).next());
    case "finish_scan":
      return (await Array.fromAsync(opened, () => 0)).length;
    case "watch": {
      const { changes_only: changesOnly, keys_only: keysOnly, touches, synced } = request;
      const position = handles.get(request.position_of)?.position;
      await open(kv.watch({ prefix }, { ...options, changesOnly, keysOnly, touches, synced, position }));
      return void (request.then_put && (await kv.put(request.then_put, "", options)));
    }
    case "next": {
      const { value: event } = await opened.next({ signal });
      if (event.kind === "reset") throw new Reset();
      if (event.kind === "interrupted") throw event.error;
      return [event.kind, event.key ?? "", text(event.value) ?? ""];
    }
    case "live_map":
      return open(kv.liveMap({ prefix }, options));
    case "lookup":
      return text(opened.get(key));
    case "lock":
      await open(kv.lock(key, { ...options, ttl, wait: ms(request.wait), value: request.value }));
      return Number(handles.get(handle).fencingToken);
    case "register":
      return open(kv.register(key, request.value, { ...options, ttl }));
    case "held":
      return opened.held ?? opened.registered;
    case "losses":
      return opened.losses;
    case "close":
      handles.delete(handle);
      // A release always continues, so cancelling it only means not to wait.
      return new Promise((resolve, reject) => {
        signal.addEventListener("abort", reject);
        Promise.resolve((opened[Symbol.asyncDispose] ?? opened[Symbol.dispose]).call(opened)).then(resolve, reject);
      });
    case "logs":
      return logs;
    case "calls":
      return calls;
    default:
      throw new Error(`there is no op ${request.op}`);
  }
}

async function respond(request: Json): Promise<void> {
  const cancel = new AbortController();
  const timer =
    request.cancel_after === undefined ? undefined : setTimeout(() => cancel.abort(), request.cancel_after * 1000);
  const response = await run(request, cancel.signal).then(
    (ok) => ({ ok: ok ?? null }),
    (error) => ({ error: cancel.signal.aborted ? "cancelled" : kindOf(error), message: String(error?.stack) }),
  );
  clearTimeout(timer);
  console.log(JSON.stringify({ id: request.id, ...response }));
}

for await (const line of createInterface({ input: process.stdin })) void respond(JSON.parse(line));
process.exit();
