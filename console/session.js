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
  /** The name and the message of the node that serves the page, from its removal until it is a member again. */
  removal: undefined,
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

const ask = (method) => rpc(method, {}, CONTACT_TIMEOUT_MS);

/** A node that leaves loses contact with the leaders a few seconds before it learns of its removal. */
const SIGNS_OF_REMOVAL = ["GROUP0_WITHOUT_LEADER", "PARTITION_WITHOUT_LEADER", "USERS_OUTDATED"];

const isAboutToLeave = (node) => node?.state === "NODE_STATE_LEAVING" && node.replica_count === 0;
const ownNode = (nodes) => nodes?.find((node) => node.name === session.identity.node);

const removalIn = ({ problems, answered_by }) => problems.find((it) => it.reason === "NODE_REMOVED" && it.nodes.includes(answered_by.name));

/** Drops these signs if only the leaving node of this page reports them. In a real outage, other nodes report them, too. */
function problemsOfCluster({ nodes, problems }) {
  const own = ownNode(nodes);
  if (!isAboutToLeave(own)) return problems;
  return problems.filter((it) => !(SIGNS_OF_REMOVAL.includes(it.reason) && it.nodes.length === 1 && it.nodes[0] === own.name));
}

/** An error does not tell a program why a node refuses calls. Info does, but a removed node refuses it to users with a token. */
async function findRemoval({ reason, message }) {
  if (session.removal || reason !== "UNAVAILABLE" || !may("monitor")) return;
  const info = await ask("Cluster/Info").catch(() => {});
  const node = info ? info.answered_by : ownNode(session.overview?.nodes);
  if (info ? removalIn(info) : isAboutToLeave(node)) session.removal = { name: node.name, message };
}

async function sample() {
  session.identity = await ask("Cluster/Identify");
  if (!may("monitor")) return;
  const [overview, moves] = await Promise.all([ask("Cluster/Overview"), ask("Maintenance/ListMoves").catch(() => {})]);
  // The node may have learned of its removal during the call. Its overview then has no partitions.
  const removal = removalIn(overview.info);
  if (removal) throw Object.assign(new Error(removal.message), { reason: "UNAVAILABLE" });
  overview.problems = problemsOfCluster(overview);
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
      () => Object.assign(session, { updatedAt: Date.now(), error: undefined, removal: undefined }),
      (error) => findRemoval(error).then(() => Object.assign(session, { error })),
    );
    redraw();
    await second;
  }
}
