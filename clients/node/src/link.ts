/** Sends single requests to one node, on HTTP/2. It repeats nothing. */

import * as http2 from "node:http2";
import { createParser, type EventSourceMessage } from "eventsource-parser";
import { dial } from "./dial.ts";
import { errorOf, messageOf, type RushKVError, unavailable, unknown } from "./errors.ts";
import type { Trust } from "./settings.ts";

/** A node allows 1,024 streams on a connection. */
const STREAMS_MAX = 512;

/** A watch has a message at least every 8 s. */
const WATCH_SILENCE_MAX = 10_000;
const WATCH_START_MAX = 3000;

export interface Message {
  headers: http2.OutgoingHttpHeaders;
  body?: Uint8Array | string | undefined;
}

export interface Response {
  status: number;
  headers: http2.IncomingHttpHeaders;
  body: Buffer;
}

/** Lets the caller of an exchange stop waiting, and still know whether the node may get the request. */
export interface Progress {
  isSent: boolean;
  isAbandoned: boolean;
}

interface Connection {
  opened: Promise<http2.ClientHttp2Session>;
  /** Set once it is open. */
  session?: http2.ClientHttp2Session;
  streams: number;
}

export class Link {
  readonly address: string;
  readonly #trust: Trust | undefined;
  readonly #onFailure: (error: RushKVError) => void;
  readonly #connections = new Set<Connection>();

  /** `onFailure` is called if the node can't be reached, or does not respond. */
  constructor(address: string, trust: Trust | undefined, onFailure: (error: RushKVError) => void) {
    this.address = address;
    this.#trust = trust;
    this.#onFailure = onFailure;
  }

  /** Returns a response of any status. Without one, the error says whether the node may have got the request. */
  async exchange(
    message: Message,
    ms: number,
    progress: Progress = { isSent: false, isAbandoned: false },
  ): Promise<Response> {
    const stream = await this.#open(message, ms, progress);
    return new Promise((resolve, reject) => {
      const chunks: Buffer[] = [];
      let headers: http2.IncomingHttpHeaders | undefined;
      let problem = "the connection was closed";
      const timer = setTimeout(() => stream.destroy(new Error("no response in time")), ms).unref();
      stream.on("response", (received) => {
        headers = received;
      });
      stream.on("data", (chunk: Buffer) => chunks.push(chunk));
      stream.on("error", (error) => {
        problem = messageOf(error);
      });
      stream.on("close", () => {
        clearTimeout(timer);
        const body = Buffer.concat(chunks);
        if (headers && body.length === Number(headers["content-length"] ?? (stream.rstCode ? -1 : body.length))) {
          resolve({ status: Number(headers[":status"]), headers, body });
        } else if (stream.rstCode === http2.constants.NGHTTP2_REFUSED_STREAM) {
          reject(unavailable(`${this.address} has refused the request`));
        } else {
          reject(this.#fail(unknown(`${this.address}: ${problem}`)));
        }
      });
    });
  }

  /** Reads server-sent events until `onEvent` returns false, or the signal is aborted. Any other end is an error. */
  async listen(message: Message, signal: AbortSignal, onEvent: (event: EventSourceMessage) => boolean): Promise<void> {
    const stream = await this.#open(message, WATCH_START_MAX, { isSent: false, isAbandoned: false });
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    const fail = (problem: unknown): void => reject(unavailable(`${this.address}: ${messageOf(problem)}`));
    const stop = (): void => resolve();
    let isWanted = true;
    const parser = createParser({
      onEvent: (event) => {
        if (event.event === "problem") throw errorOf(JSON.parse(event.data));
        isWanted &&= !signal.aborted && onEvent(event);
        if (!isWanted) stop();
      },
    });
    // This timer also keeps the process alive.
    let timer = setTimeout(fail, WATCH_START_MAX, "the watch has not started in time");
    let refusal: { status: number; text: string } | undefined;
    stream.setEncoding("utf8");
    stream.on("response", ({ ":status": status = 0 }) => {
      clearTimeout(timer);
      timer = setTimeout(fail, WATCH_SILENCE_MAX, "the watch is silent");
      if (status !== 200) refusal = { status, text: "" };
    });
    stream.on("data", (text: string) => {
      timer.refresh();
      try {
        if (refusal) refusal.text += text;
        else parser.feed(text);
      } catch (error) {
        reject(error);
      }
    });
    stream.on("error", fail);
    stream.on("close", () => (refusal ? reject(problemOf(refusal.status, refusal.text)) : fail("the watch has ended")));
    signal.addEventListener("abort", stop);
    try {
      if (!signal.aborted) await promise;
    } finally {
      promise.catch(() => {});
      isWanted = false;
      signal.removeEventListener("abort", stop);
      stream.removeAllListeners("response").removeAllListeners("data");
      clearTimeout(timer);
      // The node closes a connection that resets many streams before it has answered them.
      if (stream.closed || stream.readableDidRead) stream.destroy();
      else stream.once("response", () => stream.destroy()).setTimeout(WATCH_START_MAX, () => stream.destroy());
    }
  }

  /** Later requests get new connections. Those in flight continue. */
  disconnect(): void {
    for (const { opened } of this.#connections)
      opened.then(
        (session) => session.close(),
        () => {},
      );
    this.#connections.clear();
  }

  async #open({ headers, body }: Message, ms: number, progress: Progress): Promise<http2.ClientHttp2Stream> {
    const connection = this.#connections.values().find(({ streams }) => streams < STREAMS_MAX) ?? this.#connect();
    const release = (): number => connection.streams--;
    connection.streams++;
    try {
      const session = connection.session ?? (await this.#await(connection, ms));
      if (progress.isAbandoned) throw new Error("the call has ended");
      const stream = session.request(headers, { endStream: body === undefined }).once("close", release);
      progress.isSent = true;
      return body === undefined ? stream : stream.end(body);
    } catch (error) {
      release();
      throw unavailable(`${this.address}: ${messageOf(error)}`, error);
    }
  }

  async #await(connection: Connection, ms: number): Promise<http2.ClientHttp2Session> {
    const { promise, resolve, reject } = Promise.withResolvers<http2.ClientHttp2Session>();
    const timer = setTimeout(() => reject(new Error("no connection in time")), ms).unref();
    connection.opened.then(resolve, reject);
    try {
      return await promise;
    } catch (error) {
      this.#onFailure(unavailable(`${this.address}: ${messageOf(error)}`));
      throw error;
    } finally {
      clearTimeout(timer);
    }
  }

  #connect(): Connection {
    const forget = (): boolean => this.#connections.delete(connection);
    const opened = dial(this.address, this.#trust).then((socket) => {
      // A URL can't have the zone of an IPv6 address.
      const url = `${this.#trust ? "https" : "http"}://${this.address.replace(/%.*]/, "]")}`;
      const session = http2.connect(url, {
        createConnection: () => socket,
        maxSessionMemory: 1024,
        settings: { initialWindowSize: 1 << 20 },
      });
      session.once("connect", () => session.destroyed || session.setLocalWindowSize(8 << 20));
      connection.session = session.on("error", forget).on("goaway", forget).on("close", forget);
      return session;
    });
    opened.catch(forget);
    const connection: Connection = { opened, streams: 0 };
    this.#connections.add(connection);
    return connection;
  }

  /** A firewall may have dropped the connections silently, so they are not used again. */
  #fail(error: RushKVError): RushKVError {
    this.disconnect();
    this.#onFailure(error);
    return error;
  }
}

/** A proxy or another server may answer with 200, too. Each response of a node has this header. */
export function isFromNode(headers: http2.IncomingHttpHeaders): boolean {
  return headers["cache-control"] === "no-store, no-transform";
}

/** Returns the error in a response. One that is not from a node leaves the outcome of a write open. */
export function problemOf(status: number, text: string): RushKVError {
  try {
    const problem = JSON.parse(text);
    if (typeof problem.reason === "string") return errorOf(problem);
  } catch {
    // It is a page of a proxy or of another server.
  }
  return unknown(`the status ${status} is not from RushKV; check the address`);
}
