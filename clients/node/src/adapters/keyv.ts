/** A store for Keyv 5 and 6, and so for cache-manager. */

import { EventEmitter } from "node:events";
import { type Client, connect } from "../index.ts";
import { checkOptions } from "./options.ts";

export interface KeyvRushKVOptions {
  /** By default, one for `$RUSHKV_URL`. The store never closes a client that it was given. */
  client?: Client;
  /** Precedes the namespace and the key: `keyv/`. */
  prefix?: string;
}

/**
 * It takes relative times to live, which both versions of Keyv support. Keyv itself checks the exact deadline of a value. Keyv 6
 * only leaves namespaces to a store that has all of these methods.
 */
export class KeyvRushKV extends EventEmitter {
  /** Keyv sets this. */
  namespace: string | undefined = undefined;
  /** Keyv 5 reads this. */
  readonly opts = { url: "" };
  readonly #client: Client;
  readonly #ownsClient: boolean;
  readonly #prefix: string;

  constructor(options: KeyvRushKVOptions = {}) {
    super();
    const { client, prefix = "keyv/" } = checkOptions(options, ["client", "prefix"]);
    this.#client = client ?? connect();
    this.#ownsClient = !client;
    this.#prefix = prefix;
  }

  async get<V>(key: string): Promise<V | undefined> {
    return (await this.#client.get(this.#base + key))?.toString() as V | undefined;
  }

  async getMany<V>(keys: string[]): Promise<(V | undefined)[]> {
    const values = await this.#client.getMany(keys.map((key) => this.#base + key));
    return values.map((value) => value?.toString() as V | undefined);
  }

  async set(key: string, value: string, ttl?: number): Promise<boolean> {
    await this.#client.put(this.#base + key, value, { ttl: ttl ? Math.max(1, Math.ceil(ttl)) : undefined });
    return true;
  }

  setMany(entries: { key: string; value: string; ttl?: number }[]): Promise<boolean[]> {
    return Promise.all(entries.map(({ key, value, ttl }) => this.set(key, value, ttl)));
  }

  async has(key: string): Promise<boolean> {
    return (await this.get(key)) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return (await this.getMany(keys)).map((value) => value !== undefined);
  }

  delete(key: string): Promise<boolean> {
    return this.#client.delete(this.#base + key);
  }

  /** Keyv 5 wants to know whether any key existed. Keyv 6 wants one result for each, and repeats a single one. */
  async deleteMany(keys: string[]): Promise<boolean[] | boolean> {
    const existed = await Promise.all(keys.map((key) => this.delete(key)));
    return new Set(existed).size > 1 ? existed : existed.includes(true);
  }

  /** Deletes the keys of this namespace. */
  async clear(): Promise<void> {
    await this.#client.deleteRange({ prefix: this.#base });
  }

  async *iterator(): AsyncGenerator<[string, string], void> {
    const prefix = this.#base;
    for await (const { key, value } of this.#client.scan({ prefix }))
      yield [key.slice(prefix.length), value.toString()];
  }

  async disconnect(): Promise<void> {
    if (this.#ownsClient) await this.#client.close();
  }

  /** The encoding keeps one namespace from containing another. */
  get #base(): string {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/`;
  }
}
