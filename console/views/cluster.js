// Which node holds and leads which partition, the replicas that move, and the nodes with their controls.

import { h } from "../dom.js";
import { count, duration, size } from "../format.js";
import { may, session } from "../session.js";
import { badge, go, heading, link, missing, nodeState, replicasOf, table, withOverview } from "../widgets.js";
import { nodeChange } from "./node-change.js";

/** More partitions continue in further blocks. */
const COLUMNS = 16;

const CELLS = {
  leader: ["info.solid", "●"],
  follower: ["info", "○"],
  arriving: ["good.solid", "↓"],
  leaving: ["warn", "↑"],
  "no leader": ["warn.solid", "?"],
  down: ["bad", "✕"],
};

function role(node, partition, move) {
  const replica = partition.replicas.find((it) => it.node === node.name);
  const [arrives, leaves] = [move?.to.includes(node.name), move?.from.includes(node.name)];
  if (!replica && !arrives && !leaves) return undefined;
  if (!node.is_reachable) return "down";
  if (partition.leader === node.name) return "leader";
  if (arrives || replica?.role === "REPLICA_ROLE_LEARNER") return leaves ? "leaving" : "arriving";
  if (leaves) return "leaving";
  return partition.leader ? "follower" : "no leader";
}

function grid(nodes, partitions) {
  const moves = new Map(session.moves.filter((move) => !move.is_split).map((move) => [move.partition, move]));
  const cell = (node) => (partition) => {
    const name = role(node, partition, moves.get(partition.id));
    if (!name) return h("td.cell");
    const title = `${node.name}, partition ${partition.id}: ${name}; ${count(partition.key_count, "key")}, ${size(partition.data_bytes)}`;
    return h(`td.cell.${CELLS[name][0]}`, { title, "aria-label": name }, CELLS[name][1]);
  };
  const sorted = partitions.toSorted((a, b) => a.id - b.id);
  const blocks = [];
  while (sorted.length) {
    const part = sorted.splice(0, COLUMNS);
    const head = h("thead", h("tr", h("th", "Partition"), part.map((it) => h("th", it.id))));
    const rows = nodes.map((node) => h("tr", { key: node.name }, h("th", { scope: "row" }, node.name), part.map(cell(node))));
    blocks.push(h(partitions.length >= COLUMNS ? "table.replicas.dense" : "table.replicas", head, h("tbody", rows)));
  }
  return h("div.blocks.scroll", { role: "group", "aria-label": "Replicas", tabindex: 0 }, blocks);
}

function nodeRow(node) {
  const known = (text) => (node.is_reachable ? text : "–");
  const isAlone = session.overview.nodes.length === 1 && node.state === "NODE_STATE_ACTIVE";
  const disabled = !may("admin") || isAlone || !!session.error || node.state === "NODE_STATE_LEAVING";
  const button = (verb) => {
    const onclick = () => go(link("cluster", { action: verb.toLowerCase(), node: node.name }));
    return h("button", { disabled, onclick, "aria-label": `${verb} ${node.name}` }, `${verb}…`);
  };
  return [
    node.name,
    [h("strong", node.name), node.zone && h("span.muted", ` ${node.zone}`)],
    nodeState(node),
    node.address,
    known(replicasOf(node)),
    known(`${node.bytes_percent} % / ${node.calls_percent} %`),
    known(`${size(node.disk_free_bytes)} of ${size(node.disk_total_bytes)}`),
    known(`${node.program_version}, ${node.engine}`),
    h("div.row", button(node.state === "NODE_STATE_DRAINED" ? "Undrain" : "Drain"), button("Remove")),
  ];
}

const route = (partition, from, to) => `Partition ${partition}: ${from.join(", ") || "new"} → ${to.join(", ") || "removed"}`;

function moveRow({ partition, from, to, state, copied_bytes, total_bytes, problem, is_split }) {
  const bar = h("progress", { value: Math.min(1, copied_bytes / Math.max(total_bytes, 1)), "aria-label": "Copied" });
  const status = state.replace("MOVE_STATE_", "").toLowerCase() + (problem && `: ${problem}`);
  const copied = [bar, `${size(copied_bytes)} of ${size(total_bytes)}`];
  if (is_split) return [`split ${partition}`, `Partition ${partition}: split in two`, copied, status];
  // The replica of a failed node has no target until its move can start.
  if (state === "MOVE_STATE_WAITING" && !to.length) return [partition, route(partition, from, ["not decided"]), "–", status];
  return [partition, route(partition, from, to), copied, status];
}

function finishedRow({ partition, from, to, data_bytes, at }) {
  const status = [badge("good", "moved"), ` ${duration(session.updatedAt - at)} ago`];
  return [`finished ${partition}`, route(partition, from, to), size(data_bytes * to.length), status];
}

function draw({ nodes, partitions }, parameters) {
  const legend = Object.entries(CELLS).map(([name, [style, symbol]]) => h("span", h(`span.cell.${style}`, symbol), name));
  const moves = [...session.moves.map(moveRow), ...Array.from(session.finishedMoves.values(), finishedRow)];
  const columns = ["Node", "State", "Address", "Replicas", "Bytes / calls", "Free disk", "Version", "Actions"];
  return [
    heading("Cluster"),
    h(
      "section.card",
      h("div.row", h("h2.grow", "Nodes"), !may("admin") && missing("admin")),
      table("Nodes", columns, nodes.map(nodeRow)),
    ),
    h("section.card", h("div.row", h("h2", "Replicas"), h("p.row.muted.end", legend)), grid(nodes, partitions)),
    h(
      "section.card",
      h("h2", "Moves"),
      session.areMovesOutdated && h("p", badge("warn", "outdated"), " The moves can't be loaded. This is their last known state."),
      moves.length ? table("Moves", ["Replica", "Copied", "State"], moves) : h("p.muted", "No replicas are moving."),
    ),
    may("admin") && nodeChange(parameters.action, nodes.find((node) => node.name === parameters.node)),
  ];
}

export const cluster = (parameters) => withOverview("Cluster", (overview) => draw(overview, parameters));
