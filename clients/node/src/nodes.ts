/** Finds the nodes of a cluster, and chooses one that works. Any node serves any call, so all calls go to the same one. */

import type { OutgoingHttpHeaders } from "node:http2";
import { Credentials } from "./credentials.ts";
import { invalid, RushKVError, UnavailableError, unavailable } from "./errors.ts";
import { Link, problemOf } from "./link.ts";
import type { Settings } from "./settings.ts";
import { backoff, within } from "./time.ts";

/** How long the other addresses have to show that they lead to another cluster. */
const DISCOVERY_GRACE = 250;
const IDENTIFY_TIMEOUT = 5000;
const REFRESH_INTERVAL = 3000;
const PROBE_PAUSE_MAX = 2000;

interface Identity {
  cluster_id: string;
  user?: string;
  addresses?: Record<string, string>;
  ancestors?: string[];
}

export class Nodes {
  readonly credentials: Credentials;
  /** Not set until the cluster has been reached. */
  identity: Identity | undefined;
  readonly #settings: Settings;
  /** The first one is in use. */
  #links: Link[];
  /** The nodes that have failed, each with the timer of its next probe. */
  readonly #down = new Map<Link, NodeJS.Timeout>();
  #discovery: Promise<void> | undefined;
  #refresher: NodeJS.Timeout | undefined;
  isClosed = false;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.credentials = new Credentials(settings);
    // The rotation spreads clients over the nodes.
    const links = settings.addresses.map((address) => this.#link(address));
    this.#links = [...links.splice(Math.floor(Math.random() * links.length)), ...links];
  }

  /** Makes one attempt to reach the cluster, which concurrent calls share. */
  discover(): Promise<void> {
    this.#discovery ??= this.#discover().finally(() => {
      this.#discovery = undefined;
    });
    return this.#discovery;
  }

  pick(): Link {
    if (this.isClosed) throw new RushKVError("CLOSED", "the client is closed");
    return this.#links.find((link) => !this.#down.has(link)) ?? (this.#links[0] as Link);
  }

  /** Request ids belong to a user, so a replaced token must not change it. */
  headers(): OutgoingHttpHeaders {
    const headers: OutgoingHttpHeaders = {};
    if (this.credentials.token) headers.authorization = `Bearer ${this.credentials.token}`;
    if (this.identity?.user && this.#settings.tokenFile) headers["rushkv-user"] = this.identity.user;
    return headers;
  }

  /** Decides whether to use another node after a temporary error. */
  report(link: Link, error: RushKVError): void {
    if (error.reason === "SHUTTING_DOWN" || error.reason === "WRONG_CLUSTER") this.#markDown(link, error);
    const isAboutNode = !["OVERLOADED", "SINCE_REQUIRED", "REQUEST_FORGOTTEN"].includes(error.reason);
    if (isAboutNode && !error.metadata.locked && this.#links.includes(link)) {
      this.#links = [...this.#links.filter((other) => other !== link), link];
    }
  }

  markUp(link: Link): void {
    clearTimeout(this.#down.get(link));
    if (this.#down.delete(link)) this.#settings.logger.info(`node is available again: ${link.address}`);
  }

  close(): void {
    this.isClosed = true;
    clearInterval(this.#refresher);
    for (const link of this.#links) this.#drop(link);
  }

  async #discover(): Promise<void> {
    const found = new Map<Link, Identity>();
    const asked = this.#links.map(async (link) => found.set(link, await this.#identify(link)));
    await Promise.any(asked).catch(({ errors }: AggregateError) => {
      // A refusal from a node says more than an address without one.
      throw (
        errors.find((error) => error.happened === "no" && !(error instanceof UnavailableError)) ??
        unavailable(`${errors[0].message}; ${this.#hint()}`)
      );
    });
    await within(Promise.allSettled(asked), DISCOVERY_GRACE);
    if (new Set(found.values().map((identity) => identity.cluster_id)).size > 1) {
      const list = [...found].map(([link, identity]) => `${link.address} is in ${identity.cluster_id}`);
      throw invalid(`the addresses lead to different clusters: ${list.join(", ")}`);
    }
    this.#links = this.#links.toSorted((a, b) => Number(found.has(b)) - Number(found.has(a)));
    for (const [link, identity] of found) this.#learn(link, identity);
    if (!this.isClosed) this.#refresher = setInterval(() => void this.#probe(this.pick()), REFRESH_INTERVAL).unref();
  }

  /** Says what to check if no node has ever answered. */
  #hint(): string {
    const { trust } = this.#settings;
    if (!trust) return "check that a node runs there; if it has TLS, use the URL that rushkvctl user add prints";
    if (trust.hash || trust.certificates) return "check that a node runs there, and that the URL is from its cluster";
    return "for a node with TLS, add ?ca=HASH to the URL, or name a CA file; without TLS, use HOST:PORT instead of a URL";
  }

  async #identify(link: Link): Promise<Identity> {
    const headers = { ...this.headers(), ":method": "POST", ":path": "/v1/rpc/Cluster/Identify" };
    const { status, body } = await link.exchange({ headers }, IDENTIFY_TIMEOUT);
    const text = body.toString();
    if (status !== 200 || !text.includes('"cluster_id"')) throw problemOf(status, text);
    return JSON.parse(text);
  }

  async #probe(link: Link): Promise<void> {
    const identity = await this.#identify(link).catch(() => undefined);
    if (identity && this.identity && !this.isClosed) this.#learn(link, identity);
  }

  #learn(link: Link, identity: Identity): void {
    const known = this.identity?.cluster_id ?? identity.cluster_id;
    // After a restore or a recovery, the client follows once no node of the old cluster serves it.
    const isHeir = identity.ancestors?.includes(known) && this.#links.every((other) => this.#down.has(other));
    if (identity.cluster_id !== known && !isHeir) {
      this.#markDown(link, unavailable(`${link.address} belongs to another cluster`));
      return;
    }
    this.identity = identity;
    this.markUp(link);
    const wanted = new Set([...this.#settings.addresses, ...Object.values(identity.addresses ?? {})]);
    const kept = this.#links.filter((other) => wanted.delete(other.address));
    for (const other of this.#links) if (!kept.includes(other)) this.#drop(other);
    this.#links = [...kept, ...wanted.values().map((address) => this.#link(address))];
  }

  #markDown(link: Link, error: RushKVError): void {
    if (this.#down.has(link) || this.isClosed || !this.#links.includes(link)) return;
    // Before that, the call reports the error.
    if (this.identity) this.#settings.logger.warn(`node is unavailable: ${error.message}`);
    const probeLater = (failures: number): void => {
      const probe = async (): Promise<void> => {
        await this.#probe(link);
        if (this.#down.get(link) === timer) probeLater(failures + 1);
      };
      const timer = setTimeout(probe, backoff(failures, PROBE_PAUSE_MAX)).unref();
      this.#down.set(link, timer);
    };
    probeLater(5);
  }

  #drop(link: Link): void {
    clearTimeout(this.#down.get(link));
    this.#down.delete(link);
    link.disconnect();
  }

  #link(address: string): Link {
    const link: Link = new Link(address, this.#settings.trust, (error) => this.#markDown(link, error));
    return link;
  }
}
