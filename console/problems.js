// Sums up the problems of the cluster. The node that reports a problem gives it a severity, a title and a fix.

import { count } from "./format.js";

const TONES = { SEVERITY_CRITICAL: "bad", SEVERITY_WARNING: "warn", SEVERITY_NOTICE: "info" };

function explain({ severity, title, message, fix, since_unix_ms }) {
  const sentence = fix.charAt(0).toUpperCase() + fix.slice(1);
  return { tone: TONES[severity] ?? "warn", since_unix_ms, title, detail: message, fix: `${sentence}.` };
}

/** Returns the problems of an overview, the worst first. Several nodes can each report a part of the same one. */
export function explainAll({ problems }) {
  const groups = Map.groupBy(problems.map(explain), (it) => it.title).values();
  const merged = Array.from(groups, (same) => ({ ...same[0], detail: same.map((it) => it.detail).join("; ") }));
  return ["bad", "warn", "info"].flatMap((tone) => merged.filter((it) => it.tone === tone));
}

/** Returns the tone, a headline and a sentence about the whole cluster. */
export function verdict(overview) {
  const { info, nodes, tolerated_failures } = overview;
  const problems = explainAll(overview);
  const leaderless = info.partition_count - info.partitions_with_leader;
  if (leaderless) {
    const headline = `${info.partitions_with_leader ? "Some" : "All"} keys are unavailable`;
    return ["bad", headline, `There is no leader for ${leaderless} of ${count(info.partition_count, "partition")}.`];
  }
  let margin = `${count(tolerated_failures, "node")} can fail without an outage.`;
  if (!tolerated_failures) margin = "The next failure of a node can cause an outage.";
  const setting = (name) => info.settings.find((it) => it.name === name)?.value;
  const canHeal = setting("replace_after") !== "off" && nodes.filter((it) => it.is_reachable).length >= info.replicas;
  const isWaiting = overview.problems.length === 1 && nodes.some((it) => !it.is_reachable && it.state === "NODE_STATE_ACTIVE");
  if (canHeal && isWaiting) margin += ` After ${setting("replace_after")} without this node, its replicas move to the others.`;
  if (nodes.length === 1) margin = "This is the only node. With three, one of them can fail.";
  if (problems[0]?.tone === "bad") margin = problems[0].fix;
  if (!problems.length) return ["good", "Everything is fine", margin];
  const more = problems.length > 1 ? ` (and ${problems.length - 1} more)` : "";
  return [problems[0].tone, problems[0].title + more, margin];
}
