import { setTimeout as delay } from "node:timers/promises";

/** Node.js would fire a longer timer at once. */
const TIMER_MAX = 2 ** 31 - 1;

/** The result of {@link within} if the time is over. */
export const LATE: unique symbol = Symbol("late");

/** Stops waiting for `work`, which continues. Rejects with the signal's reason if that comes first. */
export function within<T>(work: Promise<T>, ms: number, signal?: AbortSignal): Promise<T | typeof LATE> {
  return new Promise((resolve, reject) => {
    const ending =
      <V>(settle: (value: V) => void) =>
      (value: V): void => {
        clearTimeout(timer);
        signal?.removeEventListener("abort", abort);
        settle(value);
      };
    const abort = (): void => ending(reject)(signal?.reason);
    const timer = setTimeout(ending(resolve), Math.max(0, Math.min(ms, TIMER_MAX)), LATE);
    work.then(ending(resolve), ending(reject));
    if (signal?.aborted) abort();
    else signal?.addEventListener("abort", abort);
  });
}

/** Ends early, and without an error, if the signal is aborted. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  await delay(Math.max(0, Math.min(ms, TIMER_MAX)), undefined, { signal }).catch(() => {});
}

/** Returns the pause after some failures in a row. It varies, so that clients don't return all at once. */
export function backoff(failures: number, longest: number): number {
  return Math.min(10 * 2 ** failures, longest) * (1 - Math.random() / 2);
}

/** Returns a function for the milliseconds since now. Of the two clocks, one can go back, and one stops while the machine is suspended. */
export function stopwatch(): () => number {
  const steady = performance.now();
  const wall = Date.now();
  return () => Math.max(performance.now() - steady, Date.now() - wall);
}

/** Wakes those who wait for the next change of something. */
export class Bell {
  readonly #waiting = new Set<() => void>();

  ring(): void {
    for (const wake of this.#waiting) wake();
  }

  /** Rejects with the signal's reason. */
  async wait(ms: number, signal?: AbortSignal): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#waiting.add(resolve);
    try {
      await within(promise, ms, signal);
    } finally {
      this.#waiting.delete(resolve);
    }
  }
}
