import type { Caller, CallOptions } from "./caller.ts";
import { messageOf, type UnavailableError, unavailable } from "./errors.ts";
import { type Change, type FeedOptions, follow, type Update } from "./feed.ts";
import { checkTimeout } from "./settings.ts";
import { Bell } from "./time.ts";
import type { Keys } from "./wire.ts";

/** With more unread changes, the watch pauses until they are read. */
const UNREAD_BYTES_MAX = 4 << 20;
const EVENT_BYTES = 256;

export type WatchEvent =
  | Change
  /** Changes were missed. Forget all entries: the present ones follow, unless the watch has `changesOnly`. */
  | { kind: "reset" }
  /** The events so far include all entries. Only with the option `synced`. */
  | { kind: "synced" }
  /** The cluster has been out of reach for the timeout. The watch keeps trying, and misses nothing. */
  | { kind: "interrupted"; error: UnavailableError };

/** The signal also closes the watch later. */
export interface WatchOptions extends FeedOptions, CallOptions {
  /** Reports the end of the present entries, also after a reset. */
  synced?: boolean | undefined;
}

/** The present entries of some keys, and then each change. Leaving a loop over it closes it. */
export class Watch implements AsyncIterableIterator<WatchEvent>, Disposable {
  readonly #unread: { event: WatchEvent; position?: string }[] = [];
  readonly #changed = new Bell();
  readonly #closing = new AbortController();
  readonly #ended: AbortSignal;
  readonly #timeout: number;
  readonly #reportsSync: boolean;
  #position: string | undefined;
  #hasStarted = false;
  #isSynced = false;
  #unreadBytes = 0;
  #resume: (() => void) | undefined;
  #failure: unknown;
  #outage: { since: number; error: unknown; isReported: boolean } | undefined;

  private constructor(caller: Caller, keys: Keys, options: WatchOptions, closed: AbortSignal) {
    this.#timeout = checkTimeout(options.timeout ?? caller.timeout);
    this.#reportsSync = options.synced ?? false;
    this.#position = options.position;
    this.#ended = AbortSignal.any([this.#closing.signal, closed, options.signal ?? closed]);
    this.#ended.addEventListener("abort", () => this.#changed.ring());
    const interrupted = (error: unknown, mayPass: boolean): void => {
      this.#outage = { since: performance.now(), isReported: false, ...this.#outage, error };
      if (!mayPass) this.#failure = error;
      if (!mayPass) this.#closing.abort();
      this.#changed.ring();
    };
    follow(caller, keys, options, { update: (update) => this.#update(update), interrupted }, this.#ended);
  }

  /** @internal */
  static async open(caller: Caller, keys: Keys, options: WatchOptions, closed: AbortSignal): Promise<Watch> {
    const watch = new Watch(caller, keys, options, closed);
    const deadline = performance.now() + watch.#timeout;
    while (!watch.#hasStarted && !watch.#ended.aborted && performance.now() < deadline) {
      await watch.#changed.wait(deadline - performance.now());
    }
    if (watch.#hasStarted) return watch;
    const error = watch.#failure ?? watch.#ended.reason ?? watch.#outage?.error;
    watch.close();
    throw error ?? unavailable("the watch has not started in time");
  }

  /** Pass this to a new watch of the same keys, to continue after the events that you have read. */
  get position(): string | undefined {
    return this.#position;
  }

  /** An aborted wait loses no event. */
  async next(options: { signal?: AbortSignal | undefined } = {}): Promise<IteratorResult<WatchEvent, undefined>> {
    for (;;) {
      options.signal?.throwIfAborted();
      if (this.#ended.aborted && this.#failure === undefined) return { done: true, value: undefined };
      const first = this.#unread.shift();
      if (this.#unread.length === 0) {
        this.#unreadBytes = 0;
        this.#resume?.();
      }
      this.#position = first?.position ?? this.#position;
      if (first) return { done: false, value: first.event };
      if (this.#failure !== undefined) throw this.#failure;

      const outage = this.#outage?.isReported ? undefined : this.#outage;
      const patience = outage ? outage.since + this.#timeout - performance.now() : Number.POSITIVE_INFINITY;
      if (outage && patience <= 0) {
        outage.isReported = true;
        const error = unavailable(`the watch has lost contact: ${messageOf(outage.error)}`, outage.error);
        return { done: false, value: { kind: "interrupted", error } };
      }
      await this.#changed.wait(patience, options.signal);
    }
  }

  async return(): Promise<IteratorResult<WatchEvent, undefined>> {
    this.close();
    return { done: true, value: undefined };
  }

  close(): void {
    this.#closing.abort();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #update({ reset, changes, synced, position }: Update): Promise<void> | undefined {
    this.#hasStarted = true;
    this.#outage = undefined;
    if (reset) this.#unread.push({ event: { kind: "reset" } });
    for (const event of changes) {
      this.#unread.push({ event });
      this.#unreadBytes += event.key.length + event.value.length + EVENT_BYTES;
    }
    // Each new stream is synced again, which is no news.
    if (synced && this.#reportsSync && (reset || !this.#isSynced)) this.#unread.push({ event: { kind: "synced" } });
    this.#isSynced = synced || (this.#isSynced && !reset);
    const last = this.#unread.at(-1);
    if (last) last.position = position;
    else this.#position = position;
    this.#changed.ring();
    if (this.#unreadBytes < UNREAD_BYTES_MAX) return undefined;
    return new Promise((resolve) => {
      this.#resume = resolve;
    });
  }
}
