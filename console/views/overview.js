// The first page: whether everything is fine, each problem with its fix, and the load.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { duration, milliseconds, number, size, sum } from "../format.js";
import { explainAll, verdict } from "../problems.js";
import { session } from "../session.js";
import { SYMBOLS, badge, facts, nodeState, replicasOf, table, withOverview } from "../widgets.js";
import { emptyStore } from "./keys.js";

const COMMANDS = /(rushkv recover --help|rushkvctl (?:node \w+|cluster leave|moves|partition) [\w.-]*\w)/;
const PAGES = /(docs\/[\w/-]+\.md)/;
const REPOSITORY = "https://github.com/rushkv/rushkv/blob/main/";
const SEVERITIES = { bad: "critical", warn: "warning", info: "notice" };
const NO_VERDICT = ["info", "The state of the cluster is unknown", "This page shows the last figures that it has received."];

/** Turns the paths of runbooks into links. */
function withLinks(text) {
  const link = (path) => h("a", { href: REPOSITORY + path, target: "_blank", rel: "noreferrer" }, path);
  return text.split(PAGES).map((part, at) => (at % 2 ? link(part) : part));
}

function problemCard({ tone, title, detail, fix, since_unix_ms }) {
  const age = since_unix_ms > 0 && `for ${duration(session.updatedAt - since_unix_ms)}`;
  return h(
    `section.card.problem.${tone}`,
    h("div.line", badge(tone, SEVERITIES[tone]), h("h2.grow", title), h("span.muted", age)),
    h("p.muted", detail),
    h("p", h("strong", "What to do: "), fix.split(COMMANDS).map((part, at) => (at % 2 ? h("code", part) : withLinks(part)))),
  );
}

function nodeRow(node) {
  const known = (text) => (node.is_reachable ? text : "–");
  return [node.name, node.name, nodeState(node), known(replicasOf(node)), known(size(node.disk_free_bytes))];
}

function draw({ info, nodes, partitions, tolerated_failures }) {
  const [tone, headline, sentence] = session.error ? NO_VERDICT : verdict(session.overview);
  const problems = session.error ? [] : explainAll(session.overview);
  const isComplete = info.partitions_with_leader === info.partition_count;
  const keys = sum(partitions, (it) => it.key_count);
  const log = sum(nodes, (it) => it.wal_bytes);
  const totals = facts({
    "Nodes up": `${nodes.filter((node) => node.is_reachable).length} of ${nodes.length}`,
    "Partitions up": `${info.partitions_with_leader} of ${info.partition_count}`,
    "Tolerated failures": tolerated_failures,
    Keys: isComplete ? number(keys) : "unknown",
    Data: isComplete ? size(sum(partitions, (it) => it.data_bytes)) : "unknown",
    Disk: [size(log + sum(nodes, (it) => it.engine_disk_bytes)), h("small.muted", `${size(log)} for the log`)],
    Backup: backup(info, session.updatedAt),
  });
  return [
    h(
      `section.line.verdict.${tone}`,
      h("span.symbol", { "aria-hidden": true }, SYMBOLS[tone]),
      h("div", { role: "status" }, h("h1", headline), h("p", sentence)),
    ),
    h("section.card", totals),
    h(
      "div.halves",
      h(
        "div.stack",
        problems.length > 0 && h("div.stack", problems.map(problemCard)),
        h("section.card", h("h2", "Nodes"), table("Nodes", ["Node", "State", "Replicas", "Free disk"], nodes.map(nodeRow))),
        tone !== "bad" && !session.error && keys === 0 && h("section.card", emptyStore()),
      ),
      h(
        "div.charts",
        chart("Calls", "calls", (it) => `${number(it)}/s`),
        chart("Errors", "errors", (it) => `${number(it)}/s`, session.history.some((it) => it.errors) ? "bad" : "info"),
        chart("Latency, p99", "latency", milliseconds),
        chart("Disk, with logs", "disk", size),
      ),
    ),
  ];
}

export const overview = () => withOverview("Overview", draw);

/** Describes the newest backup. */
function backup({ backup_at_unix_ms: at, problems }, now) {
  if (problems.some((it) => it.reason === "BACKUP_FAILING")) return "failing";
  return at > 0 ? `${duration(Math.max(0, now - at))} old` : "none";
}
