import { setMaxListeners } from "node:events";
import { Caller, type CallOptions } from "./caller.ts";
import * as calls from "./calls.ts";
import { invalid, RushKVError } from "./errors.ts";
import { awaitGrant, Lease, type Leases, type Terms } from "./lease.ts";
import { holderId, Waiter } from "./line.ts";
import { LiveMap } from "./live-map.ts";
import { type Lock, Registration } from "./lock.ts";
import { type ConnectOptions, checkTimeout, settingsOf } from "./settings.ts";
import { type Observe, Snapshot, scan } from "./snapshot.ts";
import { sleep } from "./time.ts";
import { Transaction } from "./transaction.ts";
import { Watch, type WatchOptions } from "./watch.ts";
import {
  type AddOptions,
  bytesOf,
  checkKey,
  checkTtl,
  type Entry,
  type Keys,
  keysToJson,
  type Outcome,
  type Precondition,
  type PutOptions,
  type Range,
  type ScanOptions,
  type Value,
  type Write,
  writeOf,
} from "./wire.ts";

/** This outlasts the failure of a node. */
const LEASE_TTL = 10_000;

export interface GetOptions extends calls.ReadOptions {
  /** Also makes the key expire after this many milliseconds. */
  ttl?: number | undefined;
}

export interface LeaseOptions extends CallOptions {
  /** How long the key outlives this process, in milliseconds: 10,000. With less, the failure of a node can cost it. */
  ttl?: number | undefined;
}

/** The timeout limits each step, and the signal only the wait. */
export interface LockOptions extends LeaseOptions {
  /** How long to wait, in milliseconds, before a `LockTakenError`. 0 tries once. By default, there is no limit. */
  wait?: number | undefined;
  /** The value of the lock's key, such as the address of a leader. By default, it names this process. */
  value?: Value | undefined;
}

export interface DeletionOptions extends CallOptions {
  /** Continues the deletion that `beginDeletion` has returned this for. */
  token?: string;
}

/**
 * Returns a client, which connects with its first call. Use one for the whole process.
 *
 * @param url The URL that `rushkvctl user add` prints, or `host:port,host:port` without TLS. By default, `$RUSHKV_URL`, else
 * `$RUSHKV_SERVER`, else `localhost:8080`. The other variables only apply without this argument.
 */
export function connect(url?: string, options: ConnectOptions = {}): Client {
  return new Client(url, options);
}

/** Retries each call until its timeout, on any node. A write takes effect at most once. All times are in milliseconds. */
export class Client implements AsyncDisposable {
  readonly #caller: Caller;
  readonly #observe: Observe;
  readonly #leases: Leases = new Set();
  readonly #closing = new AbortController();

  /** @internal */
  constructor(url: string | undefined, options: ConnectOptions) {
    if (url !== undefined && typeof url !== "string")
      throw invalid("pass the URL or undefined first, and then the options");
    const { onCall } = options;
    this.#caller = new Caller(settingsOf(url, options));
    this.#observe = async (operation, key, run) => (onCall ? onCall({ operation, key }, async () => run()) : run());
    setMaxListeners(0, this.#closing.signal);
  }

  /** Returns `undefined` if the key does not exist. */
  async get(key: string, options: GetOptions = {}): Promise<Buffer | undefined> {
    return (await this.getEntry(key, options))?.value;
  }

  /** Like `get`, but with the ETag, the revisions and the time to live. */
  getEntry(key: string, options: GetOptions = {}): Promise<Entry | undefined> {
    return this.#observe("get", key, async () => {
      const { ttl } = options;
      if (ttl === undefined) return calls.get(this.#caller, key, options);
      const { results } = await calls.txn(
        this.#caller,
        {
          run: [
            { kind: "touch", key, ttl },
            { kind: "get", key },
          ],
        },
        options,
      );
      return results ? results[1]?.entries[0] : calls.get(this.#caller, key, options);
    });
  }

  /** The values are not from one instant. Those of a transaction or a snapshot are. */
  async getMany(keys: readonly string[], options: calls.ReadOptions = {}): Promise<(Buffer | undefined)[]> {
    const entries = await this.#observe("get_many", undefined, () => calls.getMany(this.#caller, keys, options));
    return entries.map((entry) => entry?.value);
  }

  put(key: string, value: Value, options: PutOptions & CallOptions = {}): Promise<Pick<Outcome, "etag" | "revision">> {
    return this.#write({ kind: "put", key, value }, options).then(({ etag, revision }) => ({
      etag,
      revision,
    }));
  }

  /** Returns whether the key existed. */
  async delete(key: string, options: Precondition & CallOptions = {}): Promise<boolean> {
    return (await this.#write({ kind: "delete", key }, options)).existed;
  }

  /** Adds to a counter, which is decimal text, and returns the sum. A missing key counts as 0. */
  async add(key: string, delta: number | bigint = 1, options: AddOptions & CallOptions = {}): Promise<bigint> {
    return (await this.#write({ kind: "add", key, delta }, options)).sum;
  }

  /** Makes a key expire after `ttl`, and returns whether it exists. */
  async touch(key: string, ttl: number, options: Precondition & CallOptions = {}): Promise<boolean> {
    return (await this.#write({ kind: "touch", key, ttl }, options)).existed;
  }

  /** Removes the time to live of a key, and returns whether it exists. */
  async persist(key: string, options: Precondition & CallOptions = {}): Promise<boolean> {
    return (await this.#write({ kind: "persist", key }, options)).existed;
  }

  /** Makes up to 4,096 writes. They are not all or nothing: if only some fail, the error is a `BatchError`. */
  batch(writes: readonly Write[], options: CallOptions = {}): Promise<Outcome[]> {
    return this.#observe("batch", undefined, () => calls.batch(this.#caller, writes, options));
  }

  /** Returns the entries of a range in the order of their keys. The timeout limits each page. */
  scan(range: Range, options: ScanOptions & calls.ReadOptions = {}): AsyncGenerator<Entry, void> {
    return scan(this.#caller, this.#observe, range, options);
  }

  /** The timeout limits each step of about a second. */
  async count(range: Range, options: CallOptions = {}): Promise<calls.Count> {
    return (await this.#observe("count", undefined, () => calls.count(this.#caller, keysToJson(range), options))).total;
  }

  /** Counts each key for the longest of its prefixes that adds up to `depth` (1) times the `separator` (`/`). */
  async countByPrefix(
    prefix: string,
    options: { separator?: string; depth?: number } & CallOptions = {},
  ): Promise<Map<string, calls.Count>> {
    const fields = { ...keysToJson({ prefix }), separator: options.separator ?? "/", depth: options.depth };
    return (await this.#observe("count", undefined, () => calls.count(this.#caller, fields, options))).prefixes;
  }

  /** Deletes a range in steps, and returns the number of keys. Keys that are written after it has begun are kept. */
  deleteRange(range: Range, options: DeletionOptions = {}): Promise<number> {
    return this.#observe("delete_range", undefined, async () => {
      const token = "token" in options ? options.token : await calls.beginDeletion(this.#caller, range, options);
      return calls.finishDeletion(this.#caller, range, token ?? "", options);
    });
  }

  /** Deletes nothing yet. With the returned token, `deleteRange` can be repeated, also in another process. */
  beginDeletion(range: Range, options: CallOptions = {}): Promise<string> {
    return this.#observe("delete_range", undefined, () => calls.beginDeletion(this.#caller, range, options));
  }

  /** Tests conditions, and runs one of two lists of operations, all at one instant. */
  txn(transaction: calls.Txn, options: CallOptions = {}): Promise<calls.TxnResult> {
    return this.#observe("txn", undefined, () => calls.txn(this.#caller, transaction, options));
  }

  /**
   * Runs a function as if no other client existed, and returns its result. It runs again if anything that it has read has
   * changed, so it should have no other effects. If it throws, nothing is written. The timeout covers all runs.
   */
  transact<T>(body: (tx: Transaction) => T | Promise<T>, options: CallOptions = {}): Promise<T> {
    return this.#observe("transact", undefined, () => Transaction.run(this.#caller, body, options));
  }

  /** Keeps some keys readable as they are now. */
  snapshot(keys: Keys | Keys[], options: CallOptions = {}): Promise<Snapshot> {
    return this.#observe("snapshot", undefined, () => Snapshot.open(this.#caller, this.#observe, keys, options));
  }

  /** Resolves once the watch has started, so it sees each later write. */
  watch(keys: Keys, options: WatchOptions = {}): Promise<Watch> {
    return this.#observe("watch", undefined, () => Watch.open(this.#caller, keys, options, this.#closing.signal));
  }

  /** Resolves once the first copy is complete. The signal also closes the map later. */
  liveMap(keys: Keys, options: CallOptions = {}): Promise<LiveMap> {
    return this.#observe("live_map", undefined, () => LiveMap.open(this.#caller, keys, options, this.#closing.signal));
  }

  /**
   * Waits for a lock, which only one holder has at a time, in any process and language. Waiters get it in the order of their
   * arrival. The lock is the key `name`, and its waiters are keys below `name/line`.
   */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return this.#observe("lock", name, async () => {
      const { wait = Number.POSITIVE_INFINITY, value } = options;
      if (typeof wait !== "number" || !(wait >= 0))
        throw invalid(`wait is ${wait}; use a number of milliseconds, or omit it`);
      const terms = { ...termsOf("lock", name, value ?? holderId(), options), hasId: value === undefined };
      const timeout = checkTimeout(options.timeout ?? this.#caller.timeout);
      const over = new AbortController();
      const signal = AbortSignal.any([this.#signalOf(options), over.signal]);
      const waiter = new Waiter(this.#caller, this.#leases, terms, { timeout, signal });
      void sleep(wait || timeout, over.signal).then(() => over.abort());
      try {
        const lock = wait === 0 ? await waiter.arrive() : await waiter.acquire();
        if (lock) return lock;
      } catch (error) {
        // The end of the wait is not the reason for it.
        if (!over.signal.aborted) throw error;
      } finally {
        over.abort();
      }
      throw waiter.obstacle;
    });
  }

  /** Sets a key that exists until you close the result or the client, such as the address of a service. */
  register(key: string, value: Value, options: LeaseOptions = {}): Promise<Registration> {
    return this.#observe("register", key, async () => {
      const timeout = checkTimeout(options.timeout ?? this.#caller.timeout);
      const signal = this.#signalOf(options);
      const lease = new Lease(this.#caller, this.#leases, termsOf("registration", key, value, options), timeout);
      // The put reports its own timeout first, with the cause.
      await awaitGrant(lease, timeout + 100, signal);
      return new Registration(lease, timeout);
    });
  }

  /** Ends all watches, and releases all locks and registrations. Without these, an idle client lets the process exit anyway. */
  async close(): Promise<void> {
    this.#closing.abort(new RushKVError("CLOSED", "the client is closed"));
    await Promise.allSettled(this.#leases.values().map((lease) => lease.release(this.#caller.timeout)));
    this.#caller.nodes.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #write(write: Write, options: CallOptions): Promise<Outcome> {
    return this.#observe(write.kind, write.key, () => calls.write(this.#caller, writeOf(write, options), options));
  }

  /** Throws if the call is cancelled already. */
  #signalOf({ signal }: CallOptions): AbortSignal {
    const any = signal ? AbortSignal.any([this.#closing.signal, signal]) : this.#closing.signal;
    any.throwIfAborted();
    return any;
  }
}

/** A wrong argument would otherwise only show once a lock is free. */
function termsOf(kind: Terms["kind"], key: string, value: Value, { ttl = LEASE_TTL }: LeaseOptions): Terms {
  return { kind, key: checkKey(key), value: calls.checkValue(bytesOf(value)), ttl: checkTtl(ttl), hasId: false };
}
