/** Locks and registrations, as the application sees them. */

import { LockLostError } from "./errors.ts";
import type { Lease, Own } from "./lease.ts";
import type { Condition } from "./wire.ts";

/** A lock that this process has acquired. It is renewed until it is released. */
export class Lock implements AsyncDisposable {
  /** Increases with each holder. A resource that remembers the largest one can reject earlier holders. */
  readonly fencingToken: bigint;
  /** Lets a transaction run only while this holder has the lock. */
  readonly condition: Condition;
  readonly #lease: Lease;
  readonly #timeout: number;

  /** @internal */
  constructor(lease: Lease, { etag, revision }: Own, timeout: number) {
    this.fencingToken = revision;
    this.condition = { key: lease.terms.key, etag };
    this.#lease = lease;
    this.#timeout = timeout;
  }

  /** A lost lock is never held again. */
  get held(): boolean {
    return this.#lease.isHeld;
  }

  /** Aborted when the lock is released or lost. Pass it to the work that the lock protects. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** Fails with a `LockLostError` if the lock was lost before. You can call it more than once. */
  async release(): Promise<void> {
    this.#lease.giveUp();
    // After a loss, the key is about to expire, so its deletion is not worth waiting for.
    if (this.#lease.losses === 0 && (await this.#lease.release(this.#timeout))) return;
    throw new LockLostError("LOST", `the lock ${this.#lease.terms.key} was lost before its release`);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}

/** A key that exists for as long as this process wants it. If it expires in an outage, or is deleted, it is written again. */
export class Registration implements AsyncDisposable {
  readonly #lease: Lease;
  readonly #timeout: number;

  /** @internal */
  constructor(lease: Lease, timeout: number) {
    this.#lease = lease;
    this.#timeout = timeout;
  }

  /** Whether the key is known to exist with this process's value. */
  get registered(): boolean {
    return this.#lease.isHeld;
  }

  /** How often the key was deleted or overwritten, or could not be renewed in time. */
  get losses(): number {
    return this.#lease.losses;
  }

  /** Aborted when the key is next lost or closed, or now if it is not registered. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** Deletes the key, unless someone else has overwritten it. */
  async close(): Promise<void> {
    await this.#lease.release(this.#timeout);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
