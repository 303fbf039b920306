/**
 * Waits for a lock in the line that all libraries share (`docs/reference/client-protocol.md`). The line only decides who tries
 * next, so a fault here can make a lock unfair, but can't give it two holders.
 */

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import type { Caller } from "./caller.ts";
import * as calls from "./calls.ts";
import { ConditionFailedError, isTemporary, LockTakenError, RushKVError, unavailable } from "./errors.ts";
import { follow } from "./feed.ts";
import { awaitGrant, Lease, type Leases, type Own, type Terms } from "./lease.ts";
import { Lock } from "./lock.ts";
import { Bell, sleep } from "./time.ts";
import type { Entry } from "./wire.ts";

/** The time between reads of a watched key, because the event for an expiry can be late. */
const PAUSE = 250;
/** How long a waiter that has died can block the line. */
const TICKET_TTL_MAX = 8000;
const LINE_BYTES_MAX = 4096 - 128;
const TICKETS_MAX = 4096;
/** One key would not show whether anyone waits, because it may not be a ticket. */
const KEYS_AT_ARRIVAL = 16;
const LEAVE_TIMEOUT = 300;

export function holderId(): string {
  // The host only helps people to find the holder.
  return `${hostname().slice(0, 64)}:${process.pid}:${randomUUID()}`;
}

function tagOf(key: string): string | undefined {
  return /^[^{]*\{([^}]+)\}/.exec(key)?.[1];
}

/** The prefix starts with the name, so that the same rights cover it. Some names leave no room for a tag or an id. */
export function lineOf(name: string): string | undefined {
  const line = `${name}/line{${tagOf(name) ?? name}}/`;
  return tagOf(line) !== undefined && Buffer.byteLength(line) <= LINE_BYTES_MAX ? line : undefined;
}

export class Waiter {
  readonly #caller: Caller;
  readonly #leases: Leases;
  readonly #terms: Terms;
  readonly #line: string | undefined;
  readonly #options: { timeout: number; signal: AbortSignal };
  #ticket: { lease: Lease; own: Own } | undefined;
  /** Keys in the line that were no tickets at the last read. They would look like tickets during their last seconds. */
  #foreign = new Set<string>();
  /** Why the lock is not held yet. */
  obstacle: RushKVError = unavailable("the cluster has not responded in time");

  /** The signal ends the wait, and the timeout each call. */
  constructor(caller: Caller, leases: Leases, terms: Terms, options: { timeout: number; signal: AbortSignal }) {
    this.#caller = caller;
    this.#leases = leases;
    this.#terms = terms;
    this.#line = lineOf(terms.key);
    this.#options = options;
  }

  /** Only takes a lock that nobody holds or waits for. */
  async arrive(): Promise<Lock | undefined> {
    if ((await this.#tickets(KEYS_AT_ARRIVAL)).length === 0) return this.#attempt();
    this.#noteHolder();
    return undefined;
  }

  async acquire(): Promise<Lock> {
    let lock: Lock | undefined;
    try {
      for (let isFirst = true; !lock; isFirst = false) {
        try {
          lock = isFirst ? await this.arrive() : await this.#attemptInTurn();
        } catch (error) {
          // A wrong address or CA must not look like a long wait.
          if (!isTemporary(error) || !this.#caller.nodes.identity || this.#options.signal.aborted) throw error;
          this.obstacle = unavailable(error.message, error);
          await sleep(PAUSE, this.#options.signal);
        }
      }
      return lock;
    } finally {
      this.#ticket?.lease.giveUp();
      // The caller's next attempt would otherwise wait behind this ticket. If the deletion fails, it expires.
      if (!lock) await this.#ticket?.lease.release(LEAVE_TIMEOUT).catch(() => {});
    }
  }

  async #attempt(): Promise<Lock | undefined> {
    const lease = new Lease(this.#caller, this.#leases, this.#terms, this.#options.timeout);
    try {
      return new Lock(
        lease,
        await awaitGrant(lease, Number.POSITIVE_INFINITY, this.#options.signal),
        this.#options.timeout,
      );
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
      this.#noteHolder();
      return undefined;
    }
  }

  async #attemptInTurn(): Promise<Lock | undefined> {
    if (!this.#ticket || this.#ticket.lease.isGone) await this.#join();
    const own = this.#ticket?.own.revision;
    const isAhead = (ticket: Entry): boolean => isTicket(ticket) && (own === undefined || ticket.createRevision < own);
    const ahead = (await this.#tickets(TICKETS_MAX)).filter(isAhead);
    const previous = ahead.sort((a, b) => Number(a.createRevision - b.createRevision)).at(-1);
    if (previous) {
      await this.#awaitGone(previous.key, isAhead);
      return undefined;
    }
    await this.#awaitGone(this.#terms.key, (holder) => {
      this.#noteHolder(holder);
      return true;
    });
    return this.#attempt();
  }

  async #join(): Promise<void> {
    this.#ticket = undefined;
    if (this.#line === undefined) return;
    const ttl = Math.min(this.#terms.ttl, TICKET_TTL_MAX);
    const terms: Terms = { kind: "ticket", key: this.#line + holderId(), value: Buffer.alloc(0), ttl, hasId: true };
    const lease = new Lease(this.#caller, this.#leases, terms, this.#options.timeout);
    try {
      this.#ticket = { lease, own: await awaitGrant(lease, Number.POSITIVE_INFINITY, this.#options.signal) };
    } catch (error) {
      // Writes are too slow to keep a ticket, but may be fast enough for the lock.
      if (!hasReason(error, "CLUSTER_REFUSED", "PRECONDITION_FAILED")) throw error;
    }
  }

  /** Anyone with the right can put other keys into the line. These are ignored, and so is a line that is too large. */
  async #tickets(limit: number): Promise<Entry[]> {
    if (this.#line === undefined) return [];
    const scan = { kind: "scan", range: { prefix: this.#line }, limit, keysOnly: true } as const;
    const response = await calls.txn(this.#caller, { run: [scan] }, this.#options).catch((error: unknown) => {
      if (!hasReason(error, "TOO_LARGE")) throw error;
    });
    const entries = response?.results?.[0]?.entries ?? [];
    if (entries.length === TICKETS_MAX) return [];
    const isForeign = (entry: Entry): boolean => !isTicket(entry) || this.#foreign.has(entry.key);
    this.#foreign = new Set(entries.filter(isForeign).map(({ key }) => key));
    return entries.filter((entry) => !isForeign(entry));
  }

  /** Only the reads decide. The watch just ends their pauses. */
  async #awaitGone(key: string, blocks: (entry: Entry) => boolean): Promise<void> {
    const changed = new Bell();
    let updates = 0;
    let watching: AbortController | undefined;
    const update = (): undefined => {
      updates++;
      changed.ring();
    };
    try {
      for (;;) {
        const seen = updates;
        const entry = await calls.get(this.#caller, key, this.#options);
        if (!entry || !blocks(entry)) return;
        if (!watching) {
          watching = new AbortController();
          follow(this.#caller, { key }, { keysOnly: true }, { update, interrupted: () => {} }, watching.signal);
        }
        if (updates === seen) await changed.wait(PAUSE, this.#options.signal);
      }
    } finally {
      watching?.abort();
    }
  }

  #noteHolder(holder?: Entry): void {
    const { key } = this.#terms;
    const message =
      holder && holder.ttl === undefined
        ? `the key ${key} never expires, so it may be no lock`
        : `someone else holds the lock ${key}${holder ? `: ${holder.value.toString("utf8", 0, 128)}` : ""}`;
    this.obstacle = new LockTakenError("PRECONDITION_FAILED", message);
  }
}

function isTicket({ ttl }: Entry): boolean {
  return ttl !== undefined && ttl <= TICKET_TTL_MAX;
}

function hasReason(error: unknown, ...reasons: string[]): boolean {
  return error instanceof RushKVError && reasons.includes(error.reason);
}
