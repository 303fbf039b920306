/** A store for express-session. */

import session, { type SessionData } from "express-session";
import { type Client, ConditionFailedError, connect } from "../index.ts";
import { checkOptions } from "./options.ts";

type Callback<T = void> = (error?: unknown, result?: T) => void;

export interface RushKVStoreOptions {
  /** By default, one for `$RUSHKV_URL`. */
  client?: Client;
  /** Precedes each session id: `sessions/`. */
  prefix?: string;
  /** How long an unused session lasts if its cookie has no `maxAge`, in milliseconds: one day. */
  ttl?: number;
}

/** A time to live pauses during an outage, so the value has the deadline, too. */
interface Stored {
  deadline: number;
  session: SessionData;
}

/** What this process last knew about the key of a session. */
interface Known {
  id: string;
  etag: string;
  text: string;
}

export class RushKVStore extends session.Store {
  readonly #client: Client;
  readonly #prefix: string;
  readonly #ttl: number;
  /** The sessions that have been in the store. One that is gone was ended, so a request in flight must not bring it back. */
  readonly #known = new WeakMap<object, Known>();

  constructor(options: RushKVStoreOptions = {}) {
    super();
    const {
      client = connect(),
      prefix = "sessions/",
      ttl = 86_400_000,
    } = checkOptions(options, ["client", "prefix", "ttl"]);
    if (!prefix)
      throw new TypeError("the prefix is empty, so clear() would delete all keys; use one such as sessions/");
    this.#client = client;
    this.#prefix = prefix;
    this.#ttl = ttl;
  }

  override get(id: string, callback: Callback<SessionData | null>): void {
    settle(this.#load(id), callback);
  }

  override set(id: string, data: SessionData, callback?: Callback): void {
    settle(
      this.#save(id, data, JSON.stringify(data), this.#known.get(data)?.id === id ? { ifExists: true } : {}),
      callback,
    );
  }

  override touch(id: string, data: SessionData, callback?: Callback): void {
    settle(this.#touch(id, data), callback);
  }

  override destroy(id: string, callback?: Callback): void {
    settle(
      this.#client.delete(this.#prefix + id).then(() => {}),
      callback,
    );
  }

  override all(callback: Callback<Record<string, SessionData>>): void {
    settle(Array.fromAsync(this.#live()).then(Object.fromEntries), callback);
  }

  override length(callback: Callback<number>): void {
    settle(
      Array.fromAsync(this.#live(), () => 0).then(({ length }) => length),
      callback,
    );
  }

  override clear(callback?: Callback): void {
    settle(
      this.#client.deleteRange({ prefix: this.#prefix }).then(() => {}),
      callback,
    );
  }

  /** express-session copies what `get` returns into another object, and saves that one. */
  override createSession(
    ...[request, data]: Parameters<session.Store["createSession"]>
  ): session.Session & SessionData {
    const created = super.createSession(request, data);
    const known = this.#known.get(data);
    if (known) this.#known.set(created, known);
    return created;
  }

  async #load(id: string): Promise<SessionData | null> {
    const entry = await this.#client.getEntry(this.#prefix + id);
    const data = entry && unlessExpired(entry.value);
    if (!entry || !data) return null;
    this.#known.set(data, { id, etag: entry.etag, text: JSON.stringify(data) });
    return data;
  }

  /** Saves only the new cookie. If another request has saved the session meanwhile, that has extended it. */
  async #touch(id: string, data: SessionData): Promise<void> {
    const loaded = this.#known.get(data)?.id === id ? data : await this.#load(id);
    const known = loaded && this.#known.get(loaded);
    if (!known) return;
    await this.#save(id, data, JSON.stringify({ ...JSON.parse(known.text), cookie: data.cookie }), {
      ifEtag: known.etag,
    });
  }

  async #save(id: string, data: SessionData, text: string, precondition: object): Promise<void> {
    const expires = data.cookie?.expires;
    const deadline = expires ? new Date(expires).getTime() : Date.now() + this.#ttl;
    const options = { ...precondition, ttl: Math.max(1, deadline - Date.now()) };
    try {
      const { etag } = await this.#client.put(this.#prefix + id, `{"deadline":${deadline},"session":${text}}`, options);
      this.#known.set(data, { id, etag, text });
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
    }
  }

  async *#live(): AsyncGenerator<[string, SessionData]> {
    for await (const { key, value } of this.#client.scan({ prefix: this.#prefix })) {
      const data = unlessExpired(value);
      if (data) yield [key.slice(this.#prefix.length), data];
    }
  }
}

function unlessExpired(value: Buffer): SessionData | undefined {
  const stored: Stored = JSON.parse(value.toString());
  return stored.deadline > Date.now() ? stored.session : undefined;
}

/** The callback runs outside of the promise, so that its own exception does not call it again. */
function settle<T>(work: Promise<T>, callback: Callback<T> = () => {}): void {
  work.then(
    (result) => process.nextTick(callback, null, result),
    (error: unknown) => process.nextTick(callback, error),
  );
}
