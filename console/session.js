// What all views share: the user, and the state of the cluster, which is sampled once a second.

import { TOKEN, rpc, sleep } from "./api.js";
import { redraw } from "./dom.js";
import { sum } from "./format.js";

export const HISTORY_MS = 60_000;

/** A node waits half a second for the others, so it responds well within this time. */
const CONTACT_TIMEOUT_MS = 2500;

export const session = {
  identity: undefined,
  overview: undefined,
  moves: [],
  /** Whether the last request for the moves has failed, so that they are from an earlier sample. */
  areMovesOutdated: false,
  /** The last finished move of each partition. Small partitions move between two samples. */
  finishedMoves: new Map(),
  history: [],
  /** When the last sample arrived, and why there is no newer one. */
  updatedAt: undefined,
  error: undefined,
};

/** A prefix that could be a mistake stands in quotes. */
const unquoted = (prefix) => /^"(.*)"$/s.exec(prefix)?.[1] ?? prefix;

/** Returns the key prefixes for which the user has a right. Rights for the whole cluster have the prefix "". */
export function prefixes(right) {
  if (!session.identity?.user) return [""];
  const rules = session.identity.rules.map((rule) => /^([^ ]*)(?: (.*)\*)?$/s.exec(atob(rule)));
  return rules.filter((rule) => rule[1].split(",").includes(right)).map((rule) => unquoted(rule[2] ?? ""));
}

/** Only decides what the page offers. The node checks each request. */
export const may = (right, key = "") => prefixes(right).some((prefix) => key.startsWith(prefix));

export const needsToken = () => session.error?.reason === "UNAUTHENTICATED";

/** Reloads the page, so that nothing of the previous user remains. */
export function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN, token);
  else sessionStorage.removeItem(TOKEN);
  location.reload();
}

/** Estimates a latency in milliseconds from a cumulative histogram. */
function quantile(rank, atMost, bounds) {
  const at = atMost.findIndex((count) => count >= rank);
  if (at < 0) return bounds.at(-1);
  const [below, lower] = [atMost[at - 1] ?? 0, bounds[at - 1] ?? 0];
  return lower + ((bounds[at] - lower) * (rank - below)) / (atMost[at] - below);
}

/** Returns a point for the charts. Nodes that have restarted or did not respond have no comparable counters. */
function point(nodes, earlier, seconds) {
  const before = (node) => earlier.find((it) => it.name === node.name && it.started_at_unix_ms === node.started_at_unix_ms);
  const counted = nodes.filter((node) => node.calls && before(node)?.calls);
  const increase = (of) => sum(counted, (node) => of(node.calls) - of(before(node).calls));
  const calls = increase((it) => it.total);
  const bounds = counted[0]?.calls.bounds_ms ?? [];
  const atMost = bounds.map((_, at) => increase((it) => it.at_most[at]));
  return {
    at: Date.now(),
    calls: calls / seconds,
    errors: increase((it) => it.failed) / seconds,
    latency: calls ? quantile(0.99 * calls, atMost, bounds) : undefined,
    disk: sum(nodes, (node) => Number(node.engine_disk_bytes) + Number(node.wal_bytes)),
  };
}

/** The nodes of each partition, when it was last seen at rest. */
const holders = new Map();

function findFinishedMoves(partitions, moves) {
  for (const { id, leader, replicas, data_bytes } of partitions) {
    const isMoving = moves.some((it) => it.partition === id) || replicas.some((it) => it.role === "REPLICA_ROLE_LEARNER");
    if (!leader || isMoving) continue;
    const now = replicas.map((it) => it.node);
    const before = holders.get(id) ?? now;
    const [from, to] = [before.filter((it) => !now.includes(it)), now.filter((it) => !before.includes(it))];
    if (from.length || to.length) session.finishedMoves.set(id, { partition: id, from, to, data_bytes, at: Date.now() });
    holders.set(id, now);
  }
}

async function sample() {
  const ask = (method) => rpc(method, {}, CONTACT_TIMEOUT_MS);
  session.identity = await ask("Cluster/Identify");
  if (!may("monitor")) return;
  const [overview, moves] = await Promise.all([ask("Cluster/Overview"), ask("Maintenance/ListMoves").catch(() => {})]);
  overview.nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  if (session.overview) {
    const next = point(overview.nodes, session.overview.nodes, (Date.now() - session.updatedAt) / 1000);
    session.history = [...session.history.filter((it) => it.at > next.at - HISTORY_MS), next];
  }
  Object.assign(session, { overview, moves: moves?.moves ?? session.moves, areMovesOutdated: !moves });
  findFinishedMoves(overview.partitions, session.moves);
}

export async function keepSampling() {
  while (!needsToken()) {
    const second = sleep(1000);
    await sample().then(
      () => Object.assign(session, { updatedAt: Date.now(), error: undefined }),
      (error) => Object.assign(session, { error }),
    );
    redraw();
    await second;
  }
}
