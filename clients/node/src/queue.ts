import { unavailable } from "./errors.ts";
import { LATE, within } from "./time.ts";

const IN_FLIGHT_MAX = 256;

/** Limits the calls in flight. Further ones wait here in order, where they can still fail without an effect. */
export class Queue {
  readonly #waiting = new Set<() => void>();
  #inFlight = 0;

  /** Runs `call` in its turn, unless that takes longer than `patience`. */
  async run<T>(patience: number, signal: AbortSignal | undefined, call: () => Promise<T>): Promise<T> {
    if (this.#inFlight < IN_FLIGHT_MAX) this.#inFlight++;
    else await this.#awaitTurn(patience, signal);
    try {
      return await call();
    } finally {
      this.#leave();
    }
  }

  async #awaitTurn(patience: number, signal: AbortSignal | undefined): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const deadline = performance.now() + patience;
    this.#waiting.add(resolve);
    try {
      // In a busy process, the turn can come before a timer that is overdue.
      if ((await within(promise, patience, signal)) !== LATE && performance.now() < deadline) return;
      throw unavailable(`the call has waited too long behind ${IN_FLIGHT_MAX} others; make fewer at a time`);
    } catch (error) {
      if (!this.#waiting.delete(resolve)) this.#leave();
      throw error;
    }
  }

  #leave(): void {
    const [next] = this.#waiting;
    if (next && this.#waiting.delete(next)) next();
    else this.#inFlight--;
  }
}
