import type { Caller, CallOptions } from "./caller.ts";
import * as calls from "./calls.ts";
import { conditionFailed, invalid } from "./errors.ts";
import { checkTimeout } from "./settings.ts";
import { sleep } from "./time.ts";
import {
  type AddOptions,
  bytesOf,
  type Condition,
  checkLimit,
  type Entry,
  type Operation,
  type Outcome,
  type Precondition,
  type PutOptions,
  type Range,
  type Value,
  type Write,
  writeOf,
} from "./wire.ts";

/**
 * One run of the function of `transact`. Its reads see one state, and its own writes, which take effect at the end. An error of
 * a read stands even if the function catches it.
 */
export class Transaction {
  readonly #send: (txn: calls.Txn) => Promise<calls.TxnResult>;
  /** One for each read, and the required ones. */
  readonly #conditions: Condition[] = [];
  readonly #required = new Set<Condition | undefined>();
  /** The results of the gets, without the function's writes. */
  readonly #stored = new Map<string, Buffer | undefined>();
  readonly #writes: Write[] = [];
  /** Each read has to check those before it, so they run one after another. */
  #reads: Promise<unknown> = Promise.resolve();
  #failure: unknown;
  #hasConflict = false;
  #hasEnded = false;

  private constructor(send: (txn: calls.Txn) => Promise<calls.TxnResult>) {
    this.#send = send;
  }

  /** @internal */
  static async run<T>(caller: Caller, body: (tx: Transaction) => T | Promise<T>, options: CallOptions): Promise<T> {
    const { signal } = options;
    const deadline = performance.now() + checkTimeout(options.timeout ?? caller.timeout);
    const send = (txn: calls.Txn): Promise<calls.TxnResult> =>
      calls.txn(caller, txn, { signal, timeout: Math.max(1, deadline - performance.now()) });
    for (let conflicts = 0; ; conflicts++) {
      signal?.throwIfAborted();
      const startedAt = performance.now();
      const tx = new Transaction(send);
      try {
        const result = await body(tx);
        await tx.#inTurn(() => tx.#commit());
        return result;
      } catch (error) {
        if (!tx.#hasConflict) throw error;
      } finally {
        tx.#hasEnded = true;
      }
      const run = performance.now() - startedAt;
      const spare = deadline - performance.now() - 2 * run;
      // A run that the deadline cuts short could leave its outcome unknown.
      if (spare < 0) throw tx.#failure;
      // The more clients compete, the slower their runs are. Those who have waited longest try most often.
      await sleep(Math.min(4 ** Math.min(conflicts, 2) * run, spare / 4) * (1 - Math.random() / 2), signal);
    }
  }

  async get(key: string): Promise<Buffer | undefined> {
    return (await this.getMany([key]))[0];
  }

  /** Reads several keys with one call. */
  getMany(keys: readonly string[]): Promise<(Buffer | undefined)[]> {
    const writes = [...this.#writes];
    return this.#inTurn(async () => {
      const missing = [...new Set(keys)].filter((key) => !this.#stored.has(key));
      const results = missing.length > 0 ? await this.#execute(missing.map((key) => ({ kind: "get", key }))) : [];
      for (const [at, key] of missing.entries()) {
        const entry = results[at]?.entries[0];
        this.#stored.set(key, entry?.value);
        this.#conditions.push(entry ? { key, etag: entry.etag } : { key, exists: false });
      }
      return keys.map((key) => afterWrites(key, this.#stored.get(key), writes));
    });
  }

  /** The range must be within one tag, such as `{ prefix: "{jobs}/" }`. */
  scan(range: Range, options: { limit?: number } = {}): Promise<{ key: string; value: Buffer }[]> {
    const writes = [...this.#writes];
    return this.#inTurn(async () => {
      const limit = checkLimit(options.limit);
      // Each delete may take away one of the entries.
      const asked = limit + writes.filter(({ kind, key }) => kind === "delete" && contains(range, key)).length;
      const [result] = await this.#execute([
        { kind: "scan", range, limit: Number.isFinite(asked) ? asked : undefined },
      ]);
      const stored: Entry[] = result?.entries ?? [];
      // Keys beyond the limit were not read, so they may change.
      const last = stored[asked - 1]?.key;
      const wasRead = (key: string): boolean => contains(range, key) && (!last || compare(key, last) <= 0);
      // biome-ignore lint/complexity/useMathMinMax: Math.max takes no bigints.
      const revision = stored.reduce((newest, { modRevision }) => (modRevision > newest ? modRevision : newest), 0n);
      this.#conditions.push({ unchanged: range, last, count: stored.length, revision });

      const values = new Map(stored.map(({ key, value }) => [key, value]));
      const keys = new Set([...values.keys(), ...writes.map(({ key }) => key).filter(wasRead)]);
      const found = [...keys].sort(compare).flatMap((key) => {
        const value = afterWrites(key, values.get(key), writes);
        return value ? [{ key, value }] : [];
      });
      return found.slice(0, limit);
    });
  }

  /** If this does not hold, the function does not run again, and `transact` fails with a `ConditionFailedError`. */
  require(condition: Condition): void {
    this.#checkRunning();
    this.#conditions.push(condition);
    this.#required.add(condition);
  }

  put(key: string, value: Value, options: PutOptions = {}): void {
    this.#write({ kind: "put", key, value: bytesOf(value) }, options);
  }

  delete(key: string, options: Precondition = {}): void {
    this.#write({ kind: "delete", key }, options);
  }

  /** This does not read the counter, so it causes no conflict. */
  add(key: string, delta: number | bigint = 1, options: AddOptions = {}): void {
    this.#write({ kind: "add", key, delta }, options);
  }

  touch(key: string, ttl: number, options: Precondition = {}): void {
    this.#write({ kind: "touch", key, ttl }, options);
  }

  persist(key: string, options: Precondition = {}): void {
    this.#write({ kind: "persist", key }, options);
  }

  #write(write: Write, options: object): void {
    this.#checkRunning();
    this.#writes.push(writeOf(write, options));
  }

  #checkRunning(): void {
    if (this.#hasEnded) throw invalid("the transaction has ended; await everything in its function");
  }

  #inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = this.#reads.then(() => {
      if (this.#failure !== undefined) throw this.#failure;
      this.#checkRunning();
      return work();
    });
    this.#reads = result.catch((error: unknown) => {
      this.#failure = error;
    });
    return result;
  }

  async #commit(): Promise<void> {
    this.#hasEnded = true;
    if (this.#writes.length + this.#required.size > 0) await this.#execute(this.#writes);
  }

  /** Each call also checks the earlier reads, so that the function never sees a state that did not exist. */
  async #execute(run: Operation[]): Promise<Outcome[]> {
    const { failedCondition, results = [] } = await this.#send({ when: this.#conditions, run });
    if (failedCondition === undefined) return results;
    this.#hasConflict = !this.#required.has(this.#conditions[failedCondition]);
    const why = this.#hasConflict
      ? "others have changed what the transaction read"
      : "a required condition does not hold";
    throw conditionFailed(`${why}; nothing was written`);
  }
}

/** Keys are in the order of their bytes, which differs from that of JavaScript's strings. */
function compare(a: string, b: string): number {
  return Buffer.compare(Buffer.from(a), Buffer.from(b));
}

function contains({ prefix, start = "", end }: Range, key: string): boolean {
  return prefix ? key.startsWith(prefix) : compare(start, key) <= 0 && (!end || compare(key, end) < 0);
}

/** Returns a copy of what the writes make of a value. Their preconditions are left to the commit. */
function afterWrites(key: string, stored: Buffer | undefined, writes: Write[]): Buffer | undefined {
  let value: Value | undefined = stored;
  for (const write of writes.filter((write) => write.key === key)) {
    if (write.kind === "put") value = write.value;
    if (write.kind === "delete") value = undefined;
    if (write.kind === "add") value = String(sumOf(bytesOf(value ?? "0").toString(), BigInt(write.delta)));
  }
  return value === undefined ? undefined : bytesOf(value);
}

function sumOf(text: string, delta: bigint): bigint {
  const sum = /^[+-]?\d{1,19}$/.test(text) ? BigInt(text) + delta : undefined;
  if (sum !== undefined && sum === BigInt.asIntN(64, sum)) return sum;
  throw conditionFailed("nothing was added: the value or the sum is not a 64-bit integer");
}
