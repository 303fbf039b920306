/** One function for each route of the HTTP API. The library's own tasks use these, so the hook of the application does not see them. */

import type { Caller, CallOptions, Options, Request } from "./caller.ts";
import {
  ConditionFailedError,
  errorOf,
  invalid,
  isTemporary,
  messageOf,
  OutcomeUnknownError,
  RushKVError,
  unknown,
} from "./errors.ts";
import type { Response } from "./link.ts";
import {
  bytesIn,
  bytesOf,
  type Condition,
  checkFields,
  checkKey,
  conditionToJson,
  type Entry,
  entryOf,
  fieldsOf,
  type Json,
  keysToJson,
  type Operation,
  type Outcome,
  operationToJson,
  outcomeOf,
  parse,
  type Range,
  type ScanOptions,
  stringify,
  type Write,
} from "./wire.ts";

const BATCH_GET_KEYS_MAX = 512;
const PAGE_ENTRIES_MAX = 1024;
const VALUE_BYTES_MAX = 1 << 20;

export interface ReadOptions extends CallOptions {
  /** Reads from any replica, which may lag behind, but needs no majority. */
  stale?: boolean | undefined;
}

interface Source extends ReadOptions {
  snapshot?: string;
}

export interface Txn {
  when?: Condition[];
  /** Runs if all conditions hold. */
  run?: Operation[];
  otherwise?: Operation[];
}

export interface TxnResult {
  /** Whether all conditions held. */
  succeeded: boolean;
  /** The position of a condition that did not. */
  failedCondition: number | undefined;
  /** One for each operation that ran. Not set if a repeated transaction with writes had more than 1 KiB of them. */
  results: Outcome[] | undefined;
}

export interface Count {
  keys: number;
  /** The size of the keys and their values. */
  bytes: number;
}

/** Some writes of a batch have failed. The others have taken effect. */
export class BatchError extends RushKVError {
  override readonly happened = "unknown";
  /** One for each write. */
  readonly results: (Outcome | RushKVError)[];

  constructor(results: (Outcome | RushKVError)[], first: RushKVError) {
    super(first.reason, `write ${results.indexOf(first)} of the batch has failed: ${first.message}`, { cause: first });
    this.results = results;
  }
}

/** Even a GET has its fields in the body, because two long keys would not fit into a URL. */
export function jsonRequest(method: string, path: string, effect: Request["effect"], message: object): Request {
  return { method, path, effect, body: stringify(message) };
}

export function callJson(caller: Caller, request: Request, options: Options): Promise<Json> {
  return caller.call(request, options, ({ body }) => parse(body));
}

function queryOf(fields: Record<string, unknown>): string {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined);
  return given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
}

function sourceOf({ stale, snapshot }: Source): Record<string, string | undefined> {
  return { consistency: stale ? "stale" : undefined, snapshot };
}

export function get(caller: Caller, key: string, options: Source): Promise<Entry | undefined> {
  const path = `/v1/value?${queryOf({ key: checkKey(key), ...sourceOf(options) })}`;
  return caller.call({ method: "GET", path, effect: "read" }, options, ({ status, headers, body }) => {
    if (status === 404) return undefined;
    const ttl = headers["rushkv-ttl-ms"];
    return {
      key,
      value: body,
      etag: headers.etag?.slice(-17, -1) ?? "",
      version: BigInt(String(headers["rushkv-version"])),
      createRevision: BigInt(String(headers["rushkv-create-revision"])),
      modRevision: BigInt(String(headers["rushkv-mod-revision"])),
      ttl: ttl === undefined ? undefined : Number(ttl),
    };
  });
}

export async function getMany(
  caller: Caller,
  keys: readonly string[],
  options: Source,
): Promise<(Entry | undefined)[]> {
  if (!Array.isArray(keys)) throw invalid("pass the keys as an array");
  const found: (Entry | undefined)[] = [];
  while (found.length < keys.length) {
    const next = keys.slice(found.length, found.length + BATCH_GET_KEYS_MAX).map(checkKey);
    const request = jsonRequest("POST", "/v1/batch-get", "read", { keys: next, ...sourceOf(options) });
    await caller.call(request, options, ({ body }) => {
      const results: Json[] = parse(body).results;
      const failed = results.find((result) => result.error);
      if (failed) throw errorOf(failed.error);
      for (const result of results) {
        if (result.not_read) break;
        found.push(result.record && entryOf(result.record));
      }
    });
  }
  return found;
}

export async function scanPage(
  caller: Caller,
  range: Range,
  token: string | undefined,
  options: ScanOptions & Source,
): Promise<{ entries: Entry[]; token: string | undefined }> {
  const message = {
    ...keysToJson(range),
    ...sourceOf(options),
    limit: Math.min(options.limit ?? PAGE_ENTRIES_MAX, PAGE_ENTRIES_MAX),
    keys_only: options.keysOnly,
    reverse: options.reverse,
    page_token: token,
  };
  const page = await callJson(caller, jsonRequest("GET", "/v1/kv", "read", message), options);
  return { entries: page.records.map(entryOf), token: page.page_token };
}

const ROUTES: Record<string, [method: string, path: string]> = {
  put: ["PUT", "/v1/value"],
  delete: ["DELETE", "/v1/value"],
  add: ["POST", "/v1/add"],
  touch: ["POST", "/v1/touch"],
};

export function write(caller: Caller, operation: Write, options: Options): Promise<Outcome> {
  const [name, { precondition, ...fields }] = fieldsOf(operation);
  const [method, route] = ROUTES[name] as [string, string];
  const headers = precondition?.absent
    ? { "if-none-match": "*" }
    : precondition && { "if-match": precondition.exists ? "*" : `"${precondition.etag}"` };
  const body = operation.kind === "put" ? checkValue(bytesOf(operation.value)) : undefined;
  const request: Request = { method, path: `${route}?${queryOf(fields)}`, headers, body, effect: "write" };
  return caller.call(request, options, (response) => outcomeOf(parse(response.body)));
}

export function checkValue(value: Buffer): Buffer {
  if (value.length <= VALUE_BYTES_MAX) return value;
  throw invalid(`the value has ${value.length} bytes; the limit is ${VALUE_BYTES_MAX}`);
}

/** The writes to one partition fail together, so those that are repeated are the same request for their leader. */
export async function batch(caller: Caller, writes: readonly Write[], options: CallOptions): Promise<Outcome[]> {
  const results: (Outcome | RushKVError)[] = [];
  let pending = writes.map((operation, index) => ({ index, json: operationToJson(operation) }));
  const bodyOfPending = (): string => stringify({ operations: pending.map(({ json }) => json) });
  const request: Request = { method: "POST", path: "/v1/batch-write", effect: "write", body: bodyOfPending() };
  const read = ({ body }: Response, isInDoubt: boolean): void => {
    const outcomes: Json[] = parse(body).outcomes;
    const errors: RushKVError[] = [];
    pending = pending.filter(({ index }, at) => {
      const { error, ...outcome } = outcomes[at];
      const result = error ? errorOf(error) : outcomeOf(Object.values(outcome)[0]);
      if (isTemporary(result)) return errors.push(result);
      const isOpen = isInDoubt && result instanceof RushKVError && !(result instanceof ConditionFailedError);
      results[index] = isOpen ? unknown(`the write may have happened: ${result.message}`, result) : result;
      return false;
    });
    request.body = bodyOfPending();
    if (errors.length > 0) throw errors.find((error) => error instanceof OutcomeUnknownError) ?? errors[0];
  };
  try {
    await caller.call(request, options, read);
  } catch (error) {
    if (pending.length === writes.length) throw error;
    const failure =
      error instanceof RushKVError ? error : new RushKVError("ABORTED", messageOf(error), { cause: error });
    for (const { index } of pending) results[index] = failure;
  }
  const first = results.find((result) => result instanceof RushKVError);
  if (first) throw new BatchError(results, first);
  return results as Outcome[];
}

export async function txn(caller: Caller, transaction: Txn, options: CallOptions): Promise<TxnResult> {
  const {
    when = [],
    run = [],
    otherwise = [],
  } = checkFields("a transaction", transaction, ["when", "run", "otherwise"]);
  const onlyReads = [...run, ...otherwise].every(({ kind }) => kind === "get" || kind === "scan");
  const message = {
    conditions: when.map(conditionToJson),
    // biome-ignore lint/suspicious/noThenProperty: this is the name in the API.
    then: run.map(operationToJson),
    otherwise: otherwise.map(operationToJson),
  };
  const response = await callJson(
    caller,
    jsonRequest("POST", "/v1/txn", onlyReads ? "read" : "write", message),
    options,
  );
  return {
    succeeded: response.succeeded,
    failedCondition: response.succeeded ? undefined : Number(response.failed_condition),
    results: response.results_lost
      ? undefined
      : response.results.map((result: Json) => outcomeOf(Object.values(result)[0])),
  };
}

export async function count(
  caller: Caller,
  fields: object,
  options: CallOptions,
): Promise<{ total: Count; prefixes: Map<string, Count> }> {
  const countOf = (json: Json, before?: Count): Count => ({
    keys: Number(json.key_count) + (before?.keys ?? 0),
    bytes: Number(json.data_bytes) + (before?.bytes ?? 0),
  });
  const prefixes = new Map<string, Count>();
  for (let token: string | undefined; ;) {
    const step = await callJson(
      caller,
      jsonRequest("POST", "/v1/count", "read", { ...fields, page_token: token }),
      options,
    );
    for (const found of step.prefixes) {
      const prefix = bytesIn(found, "prefix").toString();
      prefixes.set(prefix, countOf(found, prefixes.get(prefix)));
    }
    token = step.page_token;
    if (!token) return { total: countOf(step), prefixes };
  }
}

/** The first step deletes nothing. */
export async function beginDeletion(caller: Caller, range: Range, options: CallOptions): Promise<string> {
  return (await callJson(caller, jsonRequest("POST", "/v1/delete-range", "read", keysToJson(range)), options))
    .page_token;
}

export async function finishDeletion(
  caller: Caller,
  range: Range,
  first: string,
  options: CallOptions,
): Promise<number> {
  // Without a token, the node would begin a new deletion.
  if (!first) throw invalid("the token is empty; pass the result of beginDeletion");
  let deleted = 0;
  for (let token = first; token;) {
    const request = jsonRequest("POST", "/v1/delete-range", "step", { ...keysToJson(range), page_token: token });
    const step = await callJson(caller, request, options).catch((error: unknown) => {
      throw token === first
        ? error
        : unknown(`the deletion has stopped after ${deleted} keys: ${messageOf(error)}`, error);
    });
    deleted = Number(step.deleted);
    token = step.page_token;
  }
  return deleted;
}
