/** Follows the changes of some keys across failures of nodes. Watches, live maps and locks build on this. */

import type { Caller } from "./caller.ts";
import { jsonRequest } from "./calls.ts";
import { isTemporary, messageOf } from "./errors.ts";
import { backoff, sleep } from "./time.ts";
import { type Entry, entryOf, type Json, type Keys, keysToJson, parse } from "./wire.ts";

const PAUSE_MAX = 2000;

/** After a delete or an expiry, only `key` and `modRevision` are set. A touch has no value. */
export interface Change extends Entry {
  kind: "put" | "delete" | "expire" | "touch";
  /** Orders the changes of keys with the same tag. It is 0 for an entry that was already there. */
  revision: bigint;
}

export interface FeedOptions {
  /** Continues after the position of an earlier watch of the same keys. */
  position?: string | undefined;
  /** Omits the entries that are already there, also after a reset. */
  changesOnly?: boolean | undefined;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
  /** Includes changes of the time to live. */
  touches?: boolean | undefined;
}

/** The fields apply in this order. */
export interface Update {
  reset: boolean;
  changes: Change[];
  synced: boolean;
  position: string;
}

export interface Listener {
  /** If this returns a promise, the stream is closed until it resolves, so that unread changes use nobody's memory. */
  update(update: Update): Promise<void> | undefined;
  /** The feed tries again after each error. Unless `mayPass`, someone has to help. */
  interrupted(error: unknown, mayPass: boolean): void;
}

/** Runs until the signal is aborted. It only throws at once, if the keys are invalid. */
export function follow(
  caller: Caller,
  keys: Keys,
  options: FeedOptions,
  listener: Listener,
  signal: AbortSignal,
): void {
  const { changesOnly, keysOnly, touches } = options;
  const fields = { ...keysToJson(keys), changes_only: changesOnly, keys_only: keysOnly, touches };
  let { position } = options;
  let failures = 0;

  const listen = async (): Promise<void> => {
    // Without the present entries, the changes are only complete from `synced` on.
    let isStarting = Boolean(changesOnly) && !position;
    let isReset = false;
    let resumed: Promise<void> | undefined;
    await caller.listen(
      jsonRequest("GET", "/v1/watch", "read", { ...fields, position }),
      signal,
      ({ data, id = "" }) => {
        const message = parse(data);
        failures = 0;
        isReset ||= Boolean(message.reset);
        isStarting ||= isReset && Boolean(changesOnly);
        if (isStarting && !message.synced) return true;
        const changes = isStarting ? [] : message.events.map(changeOf);
        if (isReset)
          caller.logger.warn("watch was reset, because the cluster no longer has the changes that it has missed");
        position = id;
        resumed = listener.update({ reset: isReset, changes, synced: Boolean(message.synced), position });
        isStarting = false;
        isReset = false;
        return !resumed;
      },
    );
    await resumed;
  };

  const run = async (): Promise<void> => {
    while (!signal.aborted) {
      try {
        await listen();
      } catch (error) {
        if (signal.aborted) return;
        if (failures === 0 && isTemporary(error)) caller.logger.info(`watch was interrupted: ${messageOf(error)}`);
        listener.interrupted(error, caller.mayRetry(error));
        await sleep(backoff(failures++, PAUSE_MAX), signal);
      }
    }
  };
  void run();
}

function changeOf({ kind, record, revision }: Json): Change {
  return { kind, revision, ...entryOf(record) };
}
