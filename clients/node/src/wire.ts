/** The values of the API, and their form in the JSON of `docs/reference/openapi.json`. */

import { invalid } from "./errors.ts";

const KEY_BYTES_MAX = 4096;

/** The fields of all writes, and those of some. */
const OPTIONS = ["ifAbsent", "ifExists", "ifEtag", "timeout", "signal"];
const OWN_FIELDS: Record<string, string[]> = {
  put: ["value", "ttl", "keepTtl"],
  add: ["delta", "ttl"],
  touch: ["ttl"],
};

/** Text is stored as UTF-8. */
export type Value = string | Uint8Array;

/** A key with its value. */
export interface Entry {
  key: string;
  value: Buffer;
  /** Names the write that has set this value. */
  etag: string;
  /** The number of puts and additions since the key was created. */
  version: bigint;
  createRevision: bigint;
  modRevision: bigint;
  /** Milliseconds until the key expires, if it does. */
  ttl: number | undefined;
}

/** The keys with a prefix, or those from `start` up to, but without, `end`. `{}` is all keys. */
export type Range = { prefix: string; start?: never; end?: never } | { prefix?: never; start?: string; end?: string };

/** One key, or a range. */
export type Keys = { key: string } | Range;

/** A write takes at most one of these, and fails with a `ConditionFailedError` unless it holds. */
export interface Precondition {
  ifAbsent?: boolean;
  ifExists?: boolean;
  /** The key still has the value with this ETag. */
  ifEtag?: string;
}

export interface PutOptions extends Precondition {
  /** Milliseconds until the key expires. Without this and `keepTtl`, it never does. */
  ttl?: number | undefined;
  keepTtl?: boolean;
}

export interface AddOptions extends Precondition {
  /** Milliseconds until the key expires, if this addition creates it. */
  ttl?: number | undefined;
}

export type Write =
  | ({ kind: "put"; key: string; value: Value } & PutOptions)
  | ({ kind: "add"; key: string; delta: number | bigint } & AddOptions)
  | ({ kind: "touch"; key: string; ttl: number } & Precondition)
  | ({ kind: "delete" | "persist"; key: string } & Precondition);

export interface ScanOptions {
  limit?: number | undefined;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
  reverse?: boolean | undefined;
}

/** The range of a scan must be within one tag, such as `{ prefix: "{jobs}/" }`. */
export type Operation = Write | { kind: "get"; key: string } | ({ kind: "scan"; range: Range } & ScanOptions);

export type Condition =
  | { key: string; exists: boolean }
  | { key: string; etag: string }
  | { key: string; value: Value }
  | { key: string; createRevision: bigint }
  /** The range, up to and with `last`, still has this many entries, and none is newer than the revision. */
  | { unchanged: Range; last?: string | undefined; count: number; revision: bigint };

/** The result of a write, or of a read in a transaction. */
export interface Outcome {
  /** The ETag after a put, an addition or a touch. Otherwise, it is empty. */
  etag: string;
  /** The revision of a write. */
  revision: bigint;
  /** Whether a delete or a touch has found its key. */
  existed: boolean;
  /** The sum after an addition. */
  sum: bigint;
  /** What a get or a scan has found. */
  entries: Entry[];
}

// biome-ignore lint/suspicious/noExplicitAny: the OpenAPI file describes the responses.
export type Json = any;

/** All numbers become `bigint`s, because counters and revisions have 64 bits. */
export function parse(text: Buffer | string): Json {
  return JSON.parse(text.toString(), (_, value, context?: { source: string }) =>
    typeof value === "number" && context ? BigInt(context.source) : value,
  );
}

/** Nodes also accept numbers as strings. */
export function stringify(message: object): string {
  return JSON.stringify(message, (_, value) => (typeof value === "bigint" ? String(value) : value));
}

export function bytesOf(value: Value): Buffer {
  // The copy keeps all attempts at a write equal, even if the caller changes its array.
  if (typeof value === "string") return Buffer.from(checkText("the value", value));
  if (value instanceof Uint8Array) return Buffer.from(value);
  throw invalid(`the value is of the type ${typeof value}; pass a string or a Uint8Array`);
}

/** A lone surrogate would become U+FFFD, so two keys could be the same one. */
function checkText(what: string, text: string): string {
  if (typeof text !== "string") throw invalid(`${what} is of the type ${typeof text}; pass a string`);
  if (!text.isWellFormed()) throw invalid(`${what} has half of a surrogate pair; pass valid Unicode`);
  return text;
}

export function checkKey(key: string): string {
  const bytes = Buffer.byteLength(checkText("the key", key));
  if (bytes === 0 || bytes > KEY_BYTES_MAX) throw invalid(`the key has ${bytes} bytes; use 1 to ${KEY_BYTES_MAX}`);
  return key;
}

/** On the wire, 0 would mean for ever. */
export function checkTtl(ttl: number): number {
  if (typeof ttl === "number" && ttl >= 1 && ttl <= Number.MAX_SAFE_INTEGER) return Math.floor(ttl);
  throw invalid(`the time to live is ${ttl}; use a number of milliseconds, at least 1`);
}

export function checkLimit(limit: number | undefined): number {
  if (limit === undefined || (Number.isInteger(limit) && limit > 0)) return limit ?? Number.POSITIVE_INFINITY;
  throw invalid(`the limit is ${limit}; use a positive integer, or omit it`);
}

/** Without types, a misspelled field would make a write unconditional, or select all keys. */
export function checkFields<T extends object>(what: string, object: T, allowed: string[]): T {
  if (Object.prototype.toString.call(object) !== "[object Object]") throw invalid(`pass ${what} as an object`);
  const other = Object.entries(object).find(([name, value]) => !allowed.includes(name) && value !== undefined);
  if (other) throw invalid(`${what} has no field ${other[0]}; use ${allowed.join(", ")}`);
  return object;
}

/** A variable that is not set must not select all keys. */
export function keysToJson(keys: Keys): Record<string, string> {
  const entries = Object.entries(checkFields("a range", keys, ["key", "prefix", "start", "end"]));
  return Object.fromEntries(
    entries.map(([name, text]) => [name, name === "key" ? checkKey(text) : checkText(name, text)]),
  );
}

/** Combines the arguments of a method with its options. */
export function writeOf(write: Write, options: object): Write {
  return { ...checkFields("a write's options", options, [...OPTIONS, "ttl", "keepTtl"]), ...write };
}

function preconditionOf(write: Precondition): object | undefined {
  const all = [
    write.ifAbsent && { absent: true },
    write.ifExists && { exists: true },
    // `undefined` must not make the write unconditional.
    "ifEtag" in write && { etag: checkEtag(write.ifEtag) },
  ].filter((precondition) => typeof precondition === "object");
  if (all.length > 1) throw invalid("a write takes only one of ifAbsent, ifExists and ifEtag");
  return all[0];
}

function checkEtag(etag: string | undefined): string {
  if (typeof etag === "string" && /^[0-9a-f]{16}$/.test(etag)) return etag;
  throw invalid(`the ETag is ${JSON.stringify(etag)}; pass that of an entry or of a write`);
}

/** Returns the name of a write in JSON, and its fields other than the value. */
export function fieldsOf(write: Write): [name: string, fields: Json] {
  checkFields(`a write of the kind ${write.kind}`, write, [
    "kind",
    "key",
    ...(OWN_FIELDS[write.kind] ?? []),
    ...OPTIONS,
  ]);
  const common = { key: checkKey(write.key), precondition: preconditionOf(write) };
  const ttl = "ttl" in write && write.ttl !== undefined ? checkTtl(write.ttl) : undefined;
  switch (write.kind) {
    case "put":
      return ["put", { ...common, ttl_ms: ttl, keep_ttl: write.keepTtl }];
    case "add":
      if (typeof write.delta !== "bigint" && !Number.isSafeInteger(write.delta)) {
        throw invalid(`the delta is ${write.delta}; use an integer, and a bigint beyond 2^53`);
      }
      return ["add", { ...common, ttl_ms: ttl, delta: write.delta }];
    case "touch":
      return ["touch", { ...common, ttl_ms: checkTtl(write.ttl) }];
    case "persist":
      return ["touch", { ...common, persist: true }];
    case "delete":
      return ["delete", common];
    default:
      throw invalid(`there is no write ${(write as Write).kind}; use put, add, touch, persist or delete`);
  }
}

export function operationToJson(operation: Operation): object {
  if (operation.kind === "get") return { get: { key: checkKey(operation.key) } };
  if (operation.kind === "scan") {
    const { range, limit, keysOnly, reverse } = operation;
    checkLimit(limit);
    return { scan: { ...keysToJson(range), limit, keys_only: keysOnly, reverse } };
  }
  const [name, fields] = fieldsOf(operation);
  if (operation.kind === "put") fields.value_base64 = bytesOf(operation.value).toString("base64");
  return { [name]: fields };
}

export function conditionToJson(condition: Condition): object {
  if ("unchanged" in condition) {
    const { unchanged: range, last, count, revision } = condition;
    const keys = last
      ? { start: range.prefix ?? range.start, end_base64: after(last).toString("base64") }
      : keysToJson(range);
    return { unchanged: { ...keys, count, revision } };
  }
  const key = checkKey(condition.key);
  if (
    Object.keys(checkFields("a condition", condition, ["key", "exists", "etag", "value", "createRevision"])).length !==
    2
  ) {
    throw invalid("a condition has a key and exactly one test");
  }
  if ("etag" in condition) return { key, etag: checkEtag(condition.etag) };
  if ("value" in condition) return { key, value_base64: bytesOf(condition.value).toString("base64") };
  if ("createRevision" in condition) return { key, create_revision: condition.createRevision };
  return { key, exists: condition.exists };
}

/** Returns the lowest key after this one. The end of a range can't be longer than a key. */
function after(key: string): Buffer {
  const bytes = Buffer.from(key);
  if (bytes.length < KEY_BYTES_MAX) return Buffer.concat([bytes], bytes.length + 1);
  return bytes.fill(bytes.readUInt8(bytes.length - 1) + 1, bytes.length - 1);
}

/** Returns a field that is text, or else Base64. */
export function bytesIn(json: Json, name: string): Buffer {
  return json[name] === undefined ? Buffer.from(json[`${name}_base64`] ?? "", "base64") : Buffer.from(json[name]);
}

export function entryOf(json: Json): Entry {
  return {
    key: json.key ?? bytesIn(json, "key").toString(),
    value: bytesIn(json, "value"),
    etag: json.etag ?? "",
    version: json.version,
    createRevision: json.create_revision,
    modRevision: json.mod_revision,
    ttl: json.ttl_ms ? Number(json.ttl_ms) : undefined,
  };
}

export function outcomeOf(json: Json): Outcome {
  const records: Json[] = json.records ?? (json.record ? [json.record] : []);
  return {
    etag: json.etag ?? "",
    revision: json.revision ?? 0n,
    existed: json.existed ?? false,
    sum: json.value ?? 0n,
    entries: records.map(entryOf),
  };
}
