import { readToken, type Settings } from "./settings.ts";

/** How long a new token may take to reach the file, or all nodes. */
const GRACE = 2000;

/** The token of a client, which follows its file. */
export class Credentials {
  token: string | undefined;
  readonly #file: string | undefined;
  #hasWorked = false;
  #graceEnd = 0;

  constructor({ token, tokenFile }: Settings) {
    this.token = token;
    this.#file = tokenFile;
  }

  accepted(): void {
    this.#hasWorked = true;
  }

  /** Reads the file again after a node has refused the token. Returns whether another attempt may succeed. */
  refused(): boolean {
    if (this.#file === undefined) return false;
    const old = this.token;
    try {
      this.token = readToken(this.#file);
    } catch {
      // The file is probably being replaced. Otherwise, the node's refusal is the error.
    }
    if (this.#hasWorked || this.token !== old) this.#graceEnd = performance.now() + GRACE;
    this.#hasWorked = false;
    return performance.now() < this.#graceEnd;
  }
}
