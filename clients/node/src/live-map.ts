import { EventEmitter } from "node:events";
import type { Caller, CallOptions } from "./caller.ts";
import { unavailable } from "./errors.ts";
import { follow, type Update } from "./feed.ts";
import { checkTimeout } from "./settings.ts";
import { Bell } from "./time.ts";
import type { Keys } from "./wire.ts";

/**
 * A local copy of some keys that stays current, and catches up after every outage. It emits `change` when its values or its
 * `error` have changed.
 */
export class LiveMap extends EventEmitter<{ change: [] }> implements Iterable<[string, Buffer]>, Disposable {
  #values = new Map<string, Buffer>();
  /** At the start and after a reset, the new copy stays invisible until it is complete. */
  #incomplete: Map<string, Buffer> | undefined = new Map();
  #error: unknown;
  readonly #closing = new AbortController();

  private constructor() {
    super();
  }

  /** @internal */
  static async open(caller: Caller, keys: Keys, options: CallOptions, closed: AbortSignal): Promise<LiveMap> {
    const map = new LiveMap();
    const timeout = checkTimeout(options.timeout ?? caller.timeout);
    const ended = AbortSignal.any([map.#closing.signal, closed, options.signal ?? closed]);
    const log = caller.failureLog("updating a live map");
    const progress = new Bell();
    let deadline = performance.now() + timeout;
    let hasStarted = false;
    const update = (update: Update): undefined => {
      log();
      if (update.changes.length > 0) deadline = performance.now() + timeout;
      map.#apply(update);
      progress.ring();
    };
    const interrupted = (error: unknown, mayPass: boolean): void => {
      if (!mayPass && hasStarted) log(error);
      if (!mayPass) deadline = 0;
      const isNew = map.#error === undefined;
      map.#error = error;
      if (isNew) map.#announce();
      progress.ring();
    };
    follow(caller, keys, {}, { update, interrupted }, ended);
    try {
      while (map.#incomplete && performance.now() < deadline) await progress.wait(deadline - performance.now(), ended);
      if (map.#incomplete) throw map.#error ?? unavailable("the entries have not arrived in time");
    } catch (error) {
      map.close();
      throw error;
    }
    hasStarted = true;
    ended.addEventListener("abort", () => {
      map.#error = unavailable("the map is closed");
    });
    return map;
  }

  /** Why the values may be outdated, or `undefined`. The map notices a loss of contact within 10 seconds. */
  get error(): unknown {
    return this.#error;
  }

  get size(): number {
    return this.#values.size;
  }

  /** Takes the whole key. Don't change the result. */
  get(key: string): Buffer | undefined {
    return this.#values.get(key);
  }

  [Symbol.iterator](): Iterator<[string, Buffer]> {
    return this.#values.entries();
  }

  /** Stops following the changes. You can still read the last values. */
  close(): void {
    this.#closing.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #apply({ reset, changes, synced }: Update): void {
    if (reset) {
      this.#incomplete = new Map();
      this.#error = unavailable("the watch was reset, and is copying the entries");
    }
    const values = this.#incomplete ?? this.#values;
    for (const { kind, key, value } of changes) {
      if (kind === "put") values.set(key, value);
      else values.delete(key);
    }
    if (synced) {
      this.#values = values;
      this.#incomplete = undefined;
      this.#error = undefined;
    }
    if (reset || synced || (changes.length > 0 && !this.#incomplete)) this.#announce();
  }

  /** An exception in a listener belongs to the application, and must not look like a failure of the stream. */
  #announce(): void {
    queueMicrotask(() => this.emit("change"));
  }
}
