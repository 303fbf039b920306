/** A store for rate-limiter-flexible. */

import limiters, { type IRateLimiterStoreOptions, type RateLimiterRes } from "rate-limiter-flexible";
import { invalid } from "../errors.ts";
import type { Client, Entry, Operation } from "../index.ts";

export interface RateLimiterRushKVOptions extends Omit<IRateLimiterStoreOptions, "storeClient"> {
  storeClient: Client;
}

interface Counter {
  points: number;
  /** -1 if it never expires. */
  ttl: number;
}

/** Each limit is a counter with the key `KEYPREFIX:KEY`. */
export class RateLimiterRushKV extends limiters.RateLimiterStoreAbstract {
  readonly #client: Client;

  constructor(options: RateLimiterRushKVOptions) {
    super(options);
    if (typeof options.storeClient?.txn !== "function") throw invalid("pass the client as { storeClient: kv }");
    this.#client = options.storeClient;
  }

  protected _getRateLimiterRes(_key: string, changed: number, { points, ttl }: Counter): RateLimiterRes {
    return new limiters.RateLimiterRes(Math.max(this.points - points, 0), ttl, points, points === changed);
  }

  protected async _upsert(key: string, points: number, duration: number, overwrites = false): Promise<Counter> {
    const ttl = duration > 0 ? Math.ceil(duration) : undefined;
    const write: Operation = overwrites
      ? { kind: "put", key, value: String(points), ttl }
      : { kind: "add", key, delta: points, ttl };
    const { results } = await this.#client.txn({ run: [write, { kind: "get", key }] });
    // With a very long key, a repeated transaction has lost its results.
    const entry = results ? results[1]?.entries[0] : await this.#client.getEntry(key);
    return entry ? counterOf(entry) : { points, ttl: 0 };
  }

  protected async _get(key: string): Promise<Counter | null> {
    const entry = await this.#client.getEntry(key);
    return entry ? counterOf(entry) : null;
  }

  protected _delete(key: string): Promise<boolean> {
    return this.#client.delete(key);
  }
}

function counterOf({ value, ttl = -1 }: Entry): Counter {
  return { points: Number(value.toString()), ttl };
}
