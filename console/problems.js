// Gives each problem of the cluster a title and a fix. docs/operations/monitoring.md links their runbooks.

import { count } from "./format.js";

const MAJORITY = "Start the nodes that are down, or repair the network between them. A leader is then elected automatically.";
const CATCH_UP = "If this lasts, check the process, the disk and the network of NODE.";
const CORRUPTED = "Run rushkvctl partition check, and follow docs/operations/corrupted-node.md.";
const READ_LOG = "If this lasts, read the log of NODE.";

/** The tone, the title and the fix. Without a fix here, it is the end of the node's message. */
const KNOWN = {
  NODE_UNREACHABLE: ["warn", "NODE is down"],
  NODE_AWAY: ["warn", "NODE has been down for a while", "Start NODE again. If it is lost, remove it: rushkvctl cluster leave NODE"],
  CLUSTER_RESTORING: ["bad", "The cluster is being restored", "Wait for the restore. If it was interrupted, run its command again."],
  PARTITION_UNBALANCED: ["info", "One partition has far more than its share", "Spread the keys or calls over more tags."],
  NODE_FAILED: ["bad", "NODE has failed", "Fix the cause, and start NODE again."],
  NODE_FENCED: ["bad", "NODE is fenced", "Follow docs/operations/fenced-node.md."],
  NODE_REMOVED: ["bad", "NODE was removed", "Stop it, and use another node."],
  NODE_DRAINED: ["info", "NODE is drained"],
  NO_CLUSTER: ["warn", "NODE has no cluster yet", "Start the nodes that it waits for, or correct its setting peers."],
  SHUTTING_DOWN: ["warn", "NODE is stopping", "Start it again when it has stopped."],
  PARTITION_WITHOUT_LEADER: ["bad", "Some keys can't be read or written", MAJORITY],
  GROUP0_WITHOUT_LEADER: ["bad", "Nodes and users can't be changed", MAJORITY],
  PARTITION_DEGRADED: ["warn", "Replicas on NODE are not current", CATCH_UP],
  GROUP0_DEGRADED: ["warn", "The metadata on NODE is not current", CATCH_UP],
  DISK_LOW: ["bad", "Puts can fail: low disk space on NODE", "Free space on this disk, enlarge it, or lower storage.disk_reserve."],
  DISK_STALLED: ["bad", "The disk of NODE hangs", "Look for disk errors in the log of its kernel."],
  REPLICA_QUARANTINED: ["warn", "A replica on NODE is corrupted", "It is replaced from a healthy one. Check the disk of NODE."],
  REPLICA_SUSPECT: ["bad", "A replica on NODE may be corrupted", CORRUPTED],
  PARTITION_HALTED: ["bad", "A partition is halted", CORRUPTED],
  EXPIRY_INDEX_CORRUPTED: ["warn", "Expired keys stay on the disk of NODE", CORRUPTED],
  SPLIT_MISMATCH: ["bad", "A split may have copied wrong records", CORRUPTED],
  REPLICAS_MOVING: ["info", "Replicas are moving", "Wait. The page Cluster shows the progress, and why a move is waiting."],
  MOVES_PAUSED: ["warn", "Moves are paused"],
  NOT_SECURED: ["warn", "Anyone can connect to NODE", "Follow docs/security.md, or set security.insecure = true."],
  POOL_EXHAUSTED: ["warn", "NODE rejects calls", "Reduce the load of this user, or raise the setting memory."],
  USERS_OUTDATED: ["warn", "NODE has outdated users", CATCH_UP],
  CLOCKS_DIFFER: ["warn", "The clocks differ", "Synchronize the clocks of the nodes, for example with chrony."],
  TLS_NOT_UPDATED: ["warn", "NODE can't update its certificates", "Fix or replace this file."],
};

function explain({ reason, message, nodes, sinceUnixMs }) {
  const [tone, title, fix] = KNOWN[reason] ?? ["warn", reason, READ_LOG];
  const named = (text) => text.replace(/\bNODE\b/g, nodes.join(", "));
  const parts = message.replace(/the node can't be reached: | \(os error \d+\)|; start it again, .*/g, "").split("; ");
  const hint = fix ?? (parts.length > 1 ? parts.pop() : READ_LOG);
  return { tone, sinceUnixMs, title: named(title), detail: parts.join("; "), fix: named(hint[0].toUpperCase() + hint.slice(1)) };
}

/** Returns the problems, the worst first. Several nodes can each report a part of the same one. */
export function explainAll(info) {
  const groups = Map.groupBy(info.problems.map(explain), (it) => it.title).values();
  const merged = Array.from(groups, (same) => ({ ...same[0], detail: same.map((it) => it.detail).join("; ") }));
  return ["bad", "warn", "info"].flatMap((tone) => merged.filter((it) => it.tone === tone));
}

/** Returns the tone, a headline and a sentence about the whole cluster. */
export function verdict({ info, nodes, toleratedFailures }) {
  const problems = explainAll(info);
  const leaderless = info.partitionCount - info.partitionsWithLeader;
  if (leaderless) {
    const headline = `${info.partitionsWithLeader ? "Some" : "All"} keys are unavailable`;
    return ["bad", headline, `There is no leader for ${leaderless} of ${count(info.partitionCount, "partition")}.`];
  }
  let margin = `${count(toleratedFailures, "node")} can fail without an outage.`;
  if (!toleratedFailures) margin = "The next failure of a node can cause an outage.";
  const setting = (name) => info.settings.find((it) => it.name === name)?.value;
  const canHeal = setting("replace_after") !== "off" && nodes.filter((it) => it.isReachable).length >= info.replicas;
  const isWaiting = info.problems.length === 1 && nodes.some((it) => !it.isReachable && it.state === "NODE_STATE_ACTIVE");
  if (canHeal && isWaiting) margin += ` After ${setting("replace_after")} without this node, its replicas move to the others.`;
  if (nodes.length === 1) margin = "This is the only node. With three, one of them can fail.";
  if (problems[0]?.tone === "bad") margin = problems[0].fix;
  if (!problems.length) return ["good", "Everything is fine", margin];
  const more = problems.length > 1 ? ` (and ${problems.length - 1} more)` : "";
  return [problems[0].tone, problems[0].title + more, margin];
}
