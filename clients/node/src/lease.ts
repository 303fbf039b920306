/**
 * A key with a time to live that is renewed in the background. Locks, their tickets and registrations are leases.
 * `docs/reference/client-protocol.md` has the rules.
 */

import type { Caller } from "./caller.ts";
import * as calls from "./calls.ts";
import {
  ConditionFailedError,
  isTemporary,
  LockLostError,
  OutcomeUnknownError,
  RushKVError,
  unavailable,
  unknown,
} from "./errors.ts";
import { follow, type Update } from "./feed.ts";
import { Bell, LATE, sleep, stopwatch, within } from "./time.ts";
import type { Outcome, Precondition } from "./wire.ts";

const PAUSE_MIN = 100;
const PAUSE_MAX = 3000;
const SLOW_RENEWALS_MAX = 3;
/** Most locks are released sooner, and so cost no watch. */
const WATCH_DELAY = 250;
/** Timers don't count the time in which the machine is suspended, so they must be short. */
const CHECK_INTERVAL = 200;

export interface Terms {
  /** After a loss, a lock stays lost, a ticket returns if its key is still there, and a registration is written again. */
  kind: "lock" | "ticket" | "registration";
  key: string;
  value: Buffer;
  ttl: number;
  /** Whether the key or the value has a random id, which shows whose put it was. */
  hasId: boolean;
}

/** The write that has created the key. */
export type Own = Pick<Outcome, "etag" | "revision">;

/** The leases of one client, which it releases when it is closed. */
export type Leases = Set<Lease>;

/** One task does everything from the first write to the deletion, so a caller can stop waiting at any moment. */
export class Lease {
  readonly terms: Terms;
  /** Resolves once the key is held, with at least two thirds of its time to live left. */
  readonly granted: Promise<Own>;
  losses = 0;
  /** Whether a renewal has found that the key was deleted or overwritten. */
  isGone = false;
  readonly #caller: Caller;
  readonly #unwanted = new AbortController();
  readonly #doubt = new Bell();
  #isInDoubt = false;
  /** Resolves to whether the key was still there. */
  readonly #ended: Promise<boolean>;
  /** It lasts while the key is held without interruption. */
  #period: { end: AbortController; age: () => number } | undefined;

  constructor(caller: Caller, leases: Leases, terms: Terms, timeout: number) {
    this.terms = terms;
    this.#caller = caller;
    this.granted = this.#create(terms.kind === "registration" ? {} : { ifAbsent: true }, timeout);
    this.#ended = this.granted.then(
      (own) => this.#keep(own),
      () => false,
    );
    leases.add(this);
    const forget = (): boolean => leases.delete(this);
    this.#ended.then(forget, forget);
  }

  /** Reads the clock, because after a pause of the process, the application may run before a timer. */
  get isHeld(): boolean {
    return this.#timeLeft() > 0;
  }

  /** Aborted at the end of the present or the last period. */
  get signal(): AbortSignal {
    this.#timeLeft();
    return this.#period?.end.signal ?? AbortSignal.abort();
  }

  /** Starts the deletion. That is no loss if there is time left. */
  giveUp(): void {
    if (this.isHeld) this.#period?.end.abort();
    this.#unwanted.abort();
    this.#doubt.ring();
  }

  /** Waits for the deletion, and returns whether the key was still there. */
  async release(timeout: number): Promise<boolean> {
    this.giveUp();
    const existed = await within(this.#ended, timeout);
    if (existed === LATE)
      throw unknown(`the deletion of ${this.terms.key} is not confirmed yet; if it fails, the key expires`);
    return existed;
  }

  async #create(precondition: Precondition, timeout: number): Promise<Own> {
    const { key, value, ttl, hasId } = this.terms;
    const age = stopwatch();
    let own: Own;
    try {
      // Only the request id tells this put from another's of the same value.
      const options = { timeout, persists: () => this.#matters(age) };
      own = await calls.write(this.#caller, { kind: "put", key, value, ttl, ...precondition }, options);
      if (this.#extendIfRecent(age)) return own;
    } catch (error) {
      if (!hasId || !(error instanceof OutcomeUnknownError)) throw error;
      const found = await calls.get(this.#caller, key, { timeout }).catch(() => undefined);
      if (!found?.value.equals(value)) throw error;
      own = { etag: found.etag, revision: found.createRevision };
    }
    // The key may have expired already, for example if the put was repeated and returned its first outcome.
    try {
      return await this.#confirm(own, timeout);
    } catch (error) {
      await this.#delete(own).catch(() => {});
      throw error;
    }
  }

  async #confirm(own: Own, timeout: number): Promise<Own> {
    const { key, ttl } = this.terms;
    const total = stopwatch();
    for (let slow = 0; slow < SLOW_RENEWALS_MAX;) {
      const age = stopwatch();
      try {
        await this.#touch(own, timeout);
        if (this.#extendIfRecent(age)) return own;
        slow++;
      } catch (error) {
        // This does not mean that someone else has the key.
        if (error instanceof ConditionFailedError)
          throw unavailable(`${key} was gone before its first renewal; is its ttl of ${ttl} ms too short?`);
        if (!isTemporary(error) || !this.#matters(total)) throw error;
      }
    }
    throw new RushKVError(
      "CLUSTER_REFUSED",
      `renewing ${key} takes more than a third of its ${ttl} ms; choose a longer ttl`,
    );
  }

  async #keep(first: Own): Promise<boolean> {
    const { kind, ttl } = this.terms;
    const unwanted = this.#unwanted.signal;
    let own = first;
    if (kind === "lock") void this.#watch(own);
    await this.#renewUntilLost(own);
    const log = this.#caller.failureLog("registering a key again");
    while (kind === "registration" && !unwanted.aborted) {
      try {
        own = await this.#create({ ifAbsent: true }, this.#caller.timeout);
        log();
        await this.#renewUntilLost(own);
      } catch (error) {
        log(error);
        await sleep(Math.min(Math.max(ttl / 3, PAUSE_MIN), PAUSE_MAX), unwanted);
      }
    }
    if (this.isGone) return false;
    // The holder of a lost lock may still be stopping its work, so the key stays until the release or its expiry.
    if (!unwanted.aborted) await sleep(ttl, unwanted);
    return this.#delete(own);
  }

  async #renewUntilLost(own: Own): Promise<void> {
    const { kind, ttl } = this.terms;
    const unwanted = this.#unwanted.signal;
    const log = this.#caller.failureLog("renewing a lock or a registration");
    const usefulFor = (): number => (unwanted.aborted ? 0 : kind === "lock" || this.isGone ? this.#timeLeft() : ttl);
    while (usefulFor() > 0) {
      if (!this.#isInDoubt)
        await this.#doubt.wait(Math.max(this.#timeLeft() - (2 * ttl) / 3, Math.min(PAUSE_MIN, ttl / 3)));
      this.#isInDoubt = false;
      const timeout = Math.min(usefulFor(), 5000);
      if (timeout <= 0) return;
      const age = stopwatch();
      try {
        await this.#touch(own, timeout, unwanted);
        log();
        this.#extend(age);
      } catch (error) {
        if (unwanted.aborted) return;
        log(error);
        this.isGone = error instanceof ConditionFailedError;
        // Even a revoked right may be given back before the key expires.
        if (!this.isGone && !isTemporary(error)) await sleep(Math.min(ttl / 10, PAUSE_MAX), unwanted);
      }
    }
  }

  /** Asks for a renewal whenever the key seems to have changed. Only that decides, because a watch can show an older state. */
  async #watch({ etag }: Own): Promise<void> {
    const held = this.signal;
    await sleep(WATCH_DELAY, held);
    const log = this.#caller.failureLog("watching a lock");
    let isOwn = false;
    const update = ({ reset, changes, synced }: Update): undefined => {
      log();
      const last = changes.at(-1);
      isOwn = last ? last.kind === "put" && last.etag === etag : isOwn && !reset;
      if (isOwn || !(last || synced)) return;
      this.#isInDoubt = true;
      this.#doubt.ring();
    };
    const interrupted = (error: unknown, mayPass: boolean): void => (mayPass ? undefined : log(error));
    follow(this.#caller, { key: this.terms.key }, { keysOnly: true }, { update, interrupted }, held);
  }

  /** Whether anyone still wants the key, or would have to wait for it to expire. */
  #matters(age: () => number): boolean {
    return !this.#unwanted.signal.aborted || age() < this.terms.ttl;
  }

  #extendIfRecent(age: () => number): boolean {
    const isRecent = age() <= this.terms.ttl / 3;
    if (isRecent) this.#extend(age);
    return isRecent;
  }

  /** `age` counts from the start of a call that has succeeded. */
  #extend(age: () => number): void {
    const isOver = !this.isHeld && this.#period !== undefined && this.terms.kind === "lock";
    this.isGone = false;
    if (isOver || this.#unwanted.signal.aborted) return;
    if (this.#period && !this.#period.end.signal.aborted) {
      this.#period.age = age;
      return;
    }
    this.#period = { end: new AbortController(), age };
    const timer = setInterval(() => this.#timeLeft(), Math.min(CHECK_INTERVAL, this.terms.ttl / 100));
    this.#period.end.signal.addEventListener("abort", () => clearInterval(timer));
  }

  /** Also ends the period if there is no time left. */
  #timeLeft(): number {
    const { kind, key, ttl } = this.terms;
    if (!this.#period || this.#period.end.signal.aborted) return 0;
    // The end is 1 % early, because the clock of the leader may run a little faster.
    const left = 0.99 * ttl - this.#period.age();
    if (left > 0 && !this.isGone) return left;
    const why = this.isGone
      ? "it was deleted or overwritten, or has expired"
      : `no renewal succeeded within its ttl of ${ttl} ms`;
    const loss = new LockLostError("LOST", `${kind} was lost: ${key}: ${why}`);
    this.losses++;
    this.#period.end.abort(loss);
    if (kind !== "ticket") this.#caller.logger.warn(loss.message);
    return 0;
  }

  #touch({ etag }: Own, timeout: number, signal?: AbortSignal): Promise<Outcome> {
    const { key, ttl } = this.terms;
    return calls.write(this.#caller, { kind: "touch", key, ttl, ifEtag: etag }, { timeout, signal, skipsQueue: true });
  }

  /** Keeps trying for as long as others would have to wait for the key to expire. */
  async #delete({ etag }: Own): Promise<boolean> {
    const { key, ttl } = this.terms;
    try {
      await calls.write(
        this.#caller,
        { kind: "delete", key, ifEtag: etag },
        { timeout: Math.max(ttl, this.#caller.timeout) },
      );
      return true;
    } catch (error) {
      if (error instanceof ConditionFailedError) return false;
      throw error;
    }
  }
}

/** Waits for a new lease. If the wait ends first, whatever was written is deleted again. */
export async function awaitGrant(lease: Lease, timeout: number, signal: AbortSignal): Promise<Own> {
  try {
    const own = await within(lease.granted, timeout, signal);
    if (own === LATE) throw unknown(`the put of ${lease.terms.key} has no response yet; the key is deleted again`);
    signal.throwIfAborted();
    return own;
  } catch (error) {
    lease.giveUp();
    throw error;
  }
}
