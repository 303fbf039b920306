/** Repeats a request until it has a result, so that a write acts at most once. `docs/guides/http.md` has the rules. */

import { randomUUID } from "node:crypto";
import type { OutgoingHttpHeaders } from "node:http2";
import type { EventSourceMessage } from "eventsource-parser";
import {
  ConditionFailedError,
  isTemporary,
  messageOf,
  OutcomeUnknownError,
  RushKVError,
  unavailable,
  unknown,
} from "./errors.ts";
import { isFromNode, type Link, type Message, type Progress, problemOf, type Response } from "./link.ts";
import { Nodes } from "./nodes.ts";
import { Queue } from "./queue.ts";
import { checkTimeout, type Logger, type Settings } from "./settings.ts";
import { backoff, LATE, sleep, within } from "./time.ts";

/** A node can hang, so the first attempt gets a share of the time. Each one that has used it up doubles it. */
const ATTEMPT_MIN = 500;
const ATTEMPT_FIRST_MAX = 2000;
const ATTEMPT_MAX = 60_000;
/** A node answers by the timeout of its request. This much later, it counts as failed. */
const RESPONSE_MARGIN = 250;
/** With less time, another attempt would only leave the outcome unknown. */
const LAST_ATTEMPT_MIN = 50;
const PAUSE_MAX = 800;
/** A leader that has restarted since a token was issued can't resolve a write with it. */
const SINCE_AGE_MAX = 10_000;

export interface CallOptions {
  /** The limit for the call in milliseconds, including its retries. */
  timeout?: number | undefined;
  /** Ends the call with the signal's reason, or with an `OutcomeUnknownError` if a write may have happened. */
  signal?: AbortSignal | undefined;
}

export interface Options extends CallOptions {
  /** A write in doubt is repeated beyond its timeout while this returns true. */
  persists?: () => boolean;
  /** A burst of other calls must not cost a lock. */
  skipsQueue?: boolean;
}

export interface Request {
  method: string;
  /** It has the parameters, if there are any. */
  path: string;
  headers?: OutgoingHttpHeaders | undefined;
  body?: Uint8Array | string | undefined;
  /** A step changes something, but is safe to repeat without an id. */
  effect: "read" | "write" | "step";
}

/** What the attempts at one request have in common. Once it is in doubt, its token and its cluster must not change. */
interface Attempts {
  id: string | undefined;
  since: string | undefined;
  cluster: string | undefined;
  doubt: RushKVError | undefined;
}

type Read<T> = (response: Response, isInDoubt: boolean) => T;

interface Attempt extends Progress {
  link?: Link;
}

export class Caller {
  readonly nodes: Nodes;
  readonly timeout: number;
  readonly logger: Logger;
  #since: { token: string; cluster: string | undefined; at: number } | undefined;
  #retryLoggedAt = Number.NEGATIVE_INFINITY;
  readonly #queue = new Queue();

  constructor(settings: Settings) {
    this.nodes = new Nodes(settings);
    this.timeout = settings.timeout;
    this.logger = settings.logger;
  }

  /**
   * `read` gets each response that is no error, and whether an earlier attempt may have happened. It may change the request, and
   * throw an error to have it repeated.
   */
  async call<T>(request: Request, options: Options, read: Read<T>): Promise<T> {
    options.signal?.throwIfAborted();
    const timeout = checkTimeout(options.timeout ?? this.timeout);
    const deadline = performance.now() + timeout;
    const repeat = (): Promise<T> => this.#repeat(request, { ...options, timeout }, deadline, read);
    // A write that starts just before its deadline would end in doubt.
    const patience = timeout - Math.min(timeout / 2, ATTEMPT_FIRST_MAX / 2);
    return options.skipsQueue ? repeat() : this.#queue.run(patience, options.signal, repeat);
  }

  async #repeat<T>(request: Request, options: Options & { timeout: number }, end: number, read: Read<T>): Promise<T> {
    const { signal, timeout } = options;
    let deadline = end;
    let limit = Math.min(Math.max(timeout / 3, ATTEMPT_MIN), ATTEMPT_FIRST_MAX);
    let last: RushKVError | undefined;
    const id = request.effect === "write" ? randomUUID() : undefined;
    const attempts: Attempts = { id, since: undefined, cluster: undefined, doubt: undefined };

    for (let failures = 0; ; failures++) {
      const startedAt = performance.now();
      const attempt: Attempt = { isSent: false, isAbandoned: false };
      const outcome = await within(
        this.#attempt(request, attempts, attempt, limit, deadline),
        deadline - startedAt,
        signal,
      )
        .then((response) => (response === LATE ? LATE : { result: read(response, attempts.doubt !== undefined) }))
        .catch((error: unknown) => ({ error }));
      if (outcome !== LATE && "result" in outcome) return outcome.result;

      attempt.isAbandoned = true;
      const answered =
        outcome !== LATE && outcome.error instanceof RushKVError && outcome.error !== signal?.reason
          ? outcome.error
          : undefined;
      // A node never carries out a write without a token.
      const mayAct = request.effect === "step" || attempts.since !== undefined;
      if (mayAct && (answered ? answered instanceof OutcomeUnknownError : attempt.isSent)) {
        attempts.doubt ??= answered ?? unknown("the call has ended before its response");
      }
      // The token lacks a partition, so no attempt with it can have happened.
      if (answered?.reason === "SINCE_REQUIRED") attempts.doubt = undefined;
      if (answered instanceof ConditionFailedError) throw answered;
      if (answered && attempt.link && isTemporary(answered)) this.nodes.report(attempt.link, answered);
      last = answered ?? last ?? unavailable(`the cluster has not responded within ${timeout} ms`);

      const isForToken = needsToken(last);
      const pause = isForToken && failures < 3 ? 0 : backoff(failures, PAUSE_MAX);
      if (attempts.doubt && options.persists?.()) deadline = Math.max(deadline, performance.now() + pause + 2 * limit);
      const spare =
        deadline - performance.now() - (last.metadata.locked ? ATTEMPT_MIN : isForToken ? 0 : LAST_ATTEMPT_MIN);
      const isFinal = answered ? !this.mayRetry(answered) || (isForToken && attempts.doubt) : outcome !== LATE;
      if (!isFinal && spare > 0 && !isForToken) this.#logRetry(last);
      if (!isFinal && spare > 0 && pause > 0) await sleep(Math.min(pause, spare), signal);
      if (isFinal || spare <= 0 || signal?.aborted) {
        const cause = signal?.aborted ? signal.reason : outcome === LATE ? last : outcome.error;
        throw finalError(attempts.doubt, cause);
      }
      if (performance.now() - startedAt > limit / 2) limit = Math.min(2 * limit, ATTEMPT_MAX);
    }
  }

  /** Reads the events of one request to one node: see {@link Link.listen}. */
  async listen(request: Request, signal: AbortSignal, onEvent: (event: EventSourceMessage) => boolean): Promise<void> {
    if (!this.nodes.identity) await within(this.nodes.discover(), Number.POSITIVE_INFINITY, signal);
    const link = this.nodes.pick();
    try {
      await link.listen(this.#message(request, request.path, this.nodes.identity?.cluster_id), signal, (event) => {
        this.nodes.credentials.accepted();
        return onEvent(event);
      });
    } catch (error) {
      if (isTemporary(error)) this.nodes.report(link, error);
      throw finalError(undefined, error);
    }
  }

  mayRetry(error: unknown): boolean {
    if (error instanceof RushKVError && error.reason === "UNAUTHENTICATED") return this.nodes.credentials.refused();
    return isTemporary(error);
  }

  /** Returns a function for the results of a task without a caller. It warns once for each series of errors that need help. */
  failureLog(task: string): (error?: unknown) => void {
    let isFailing = false;
    return (error) => {
      if (error === undefined) isFailing = false;
      if (error === undefined || isFailing || isTemporary(error) || error instanceof ConditionFailedError) return;
      isFailing = true;
      this.logger.warn(`background task has failed, and keeps trying: ${task}: ${messageOf(error)}`);
    };
  }

  async #attempt(
    request: Request,
    attempts: Attempts,
    attempt: Attempt,
    limit: number,
    deadline: number,
  ): Promise<Response> {
    if (!this.nodes.identity) {
      this.nodes.pick();
      await this.nodes.discover();
    }
    if (attempt.isAbandoned) throw unavailable("the call has ended");
    if (!attempts.doubt) {
      attempts.cluster = this.nodes.identity?.cluster_id;
      attempts.since = attempts.id && this.#recentSince(attempts.cluster);
    }
    const ms = Math.ceil(Math.max(1, Math.min(limit, deadline - performance.now())));
    const message = this.#message(
      request,
      `${request.path}${request.path.includes("?") ? "&" : "?"}timeout=${ms}ms`,
      attempts.cluster,
    );
    if (attempts.id) message.headers["idempotency-key"] = attempts.id;
    if (attempts.since) message.headers["rushkv-since"] = attempts.since;
    attempt.link = this.nodes.pick();
    const response = await attempt.link.exchange(message, ms + RESPONSE_MARGIN, attempt);

    const token = response.headers["rushkv-since"];
    if (typeof token === "string") this.#since = { token, cluster: attempts.cluster, at: performance.now() };
    if (response.status >= 300 || !isFromNode(response.headers)) {
      const error = problemOf(response.status, response.body.toString());
      if (error.reason !== "NOT_FOUND") throw error;
    }
    this.nodes.markUp(attempt.link);
    this.nodes.credentials.accepted();
    return response;
  }

  #recentSince(cluster: string | undefined): string | undefined {
    const since = this.#since;
    return since && since.cluster === cluster && performance.now() - since.at < SINCE_AGE_MAX ? since.token : undefined;
  }

  #message({ method, headers, body }: Request, path: string, cluster: string | undefined): Message {
    return {
      headers: { ":method": method, ":path": path, "rushkv-cluster-id": cluster, ...this.nodes.headers(), ...headers },
      body,
    };
  }

  #logRetry(error: RushKVError): void {
    if (performance.now() - this.#retryLoggedAt < 1000) return;
    this.#retryLoggedAt = performance.now();
    this.logger.info(`retrying a call: ${error.message}`);
  }
}

function finalError(doubt: RushKVError | undefined, cause: unknown): unknown {
  if (doubt) return unknown(`the write may have happened: ${doubt.message}`, cause);
  if (cause instanceof RushKVError && needsToken(cause))
    return unavailable("the time was over before the write could begin");
  return cause instanceof OutcomeUnknownError ? unavailable(cause.message) : cause;
}

function needsToken({ reason }: RushKVError): boolean {
  return reason === "SINCE_REQUIRED" || reason === "REQUEST_FORGOTTEN";
}
