import type { Caller, CallOptions } from "./caller.ts";
import * as calls from "./calls.ts";
import { invalid, SnapshotExpiredError } from "./errors.ts";
import { checkLimit, type Entry, type Keys, keysToJson, type Range, type ScanOptions } from "./wire.ts";

/** A snapshot ends after 30 s without a read. */
const RENEWAL_INTERVAL = 5000;

/** Runs one call of the application, through its hook. */
export type Observe = <T>(operation: string, key: string | undefined, run: () => Promise<T>) => Promise<T>;

/** Reads a range page by page. The timeout limits each page. */
export async function* scan(
  caller: Caller,
  observe: Observe,
  range: Range,
  options: ScanOptions & calls.ReadOptions & { snapshot?: string },
): AsyncGenerator<Entry, void> {
  let limit = checkLimit(options.limit);
  let token: string | undefined;
  do {
    const page = await observe("scan", undefined, () => calls.scanPage(caller, range, token, { ...options, limit }));
    limit -= page.entries.length;
    token = page.token;
    yield* page.entries;
  } while (token && limit > 0);
}

/** Some keys as they were at one instant. Reads fail with a `SnapshotExpiredError` once it has ended. */
export class Snapshot implements AsyncDisposable {
  readonly #caller: Caller;
  readonly #observe: Observe;
  readonly #id: string;
  readonly #renewal: NodeJS.Timeout;

  private constructor(caller: Caller, observe: Observe, id: string, first: Record<string, string>) {
    this.#caller = caller;
    this.#observe = observe;
    this.#id = id;
    const key = first.key || first.prefix || first.start || "\0";
    const log = caller.failureLog("renewing a snapshot");
    const failed = (error: unknown): void => {
      if (error instanceof SnapshotExpiredError || caller.nodes.isClosed) clearInterval(this.#renewal);
      else log(error);
    };
    const renew = (): Promise<void> => calls.get(caller, key, { snapshot: id }).then(() => log(), failed);
    this.#renewal = setInterval(renew, RENEWAL_INTERVAL).unref();
  }

  /** @internal */
  static async open(caller: Caller, observe: Observe, keys: Keys | Keys[], options: CallOptions): Promise<Snapshot> {
    const ranges = [keys].flat().map(keysToJson);
    if (!ranges[0]) throw invalid("the snapshot has no keys; for all keys, pass {}");
    const response = await calls.callJson(
      caller,
      calls.jsonRequest("POST", "/v1/snapshot", "read", { ranges }),
      options,
    );
    return new Snapshot(caller, observe, response.snapshot, ranges[0]);
  }

  async get(key: string, options: CallOptions = {}): Promise<Buffer | undefined> {
    return (await this.getEntry(key, options))?.value;
  }

  getEntry(key: string, options: CallOptions = {}): Promise<Entry | undefined> {
    return this.#observe("get", key, () => calls.get(this.#caller, key, { ...options, snapshot: this.#id }));
  }

  async getMany(keys: readonly string[], options: CallOptions = {}): Promise<(Buffer | undefined)[]> {
    const read = (): Promise<(Entry | undefined)[]> =>
      calls.getMany(this.#caller, keys, { ...options, snapshot: this.#id });
    return (await this.#observe("get_many", undefined, read)).map((entry) => entry?.value);
  }

  scan(range: Range, options: ScanOptions & CallOptions = {}): AsyncGenerator<Entry, void> {
    return scan(this.#caller, this.#observe, range, { ...options, snapshot: this.#id });
  }

  /** Frees its memory in the cluster. This never fails, because a snapshot also ends by itself. */
  async close(): Promise<void> {
    clearInterval(this.#renewal);
    const request = calls.jsonRequest("DELETE", "/v1/snapshot", "read", { snapshot: this.#id });
    await calls.callJson(this.#caller, request, { timeout: 1000 }).catch(() => {});
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
