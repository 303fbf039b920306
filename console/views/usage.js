// Who causes the load, why calls were slow, and how full the quotas are: rushkvctl top and rushkvctl quota list.

import { live, rpc } from "../api.js";
import { fromText } from "../bytes.js";
import { h } from "../dom.js";
import { duration, milliseconds, number, size } from "../format.js";
import { may } from "../session.js";
import { badge, command, heading, keyText, loaded, placeholder, table } from "../widgets.js";

const ROWS = 8;
/** As in etc/alerts.yml. */
const NEARLY_FULL_PERCENT = 90;

/** Every user may make these calls. Without the right `monitor`, the node responds with only the user's own share. */
function page(title, about, method, draw) {
  return [h("div", heading(title), h("p.muted", about)), loaded(live(method, () => rpc(method)), draw)];
}

/** The node ranks the rows. They change their order all the time, so their position identifies them. */
function card(title, columns, items, cells, rowsMax = ROWS) {
  const rows = items.slice(0, rowsMax).map((item, at) => [at, ...cells(item)]);
  return h("section.card", h("h2", title), rows.length ? table(title, columns, rows) : h("p.muted", "None"));
}

const keyOf = ({ key }) => (key == null ? h("span.muted", "hidden") : h("code", keyText(atob(key), { max: 60 })));

const userCells = (row) => [
  h("strong", row.user),
  `${number(row.calls_per_second)} / ${number(row.keys_per_second)}`,
  number(row.errors_per_second),
  `${size(row.received_bytes_per_second)} / ${size(row.sent_bytes_per_second)}`,
];

const keyCells = (row) => [
  [keyOf(row), row.is_prefix && row.key != null && "*"],
  `${number(row.reads_per_second)} / ${number(row.writes_per_second)}`,
  row.is_prefix ? "–" : String(row.partition),
  row.user,
];

const partitionCells = (row) => [String(row.partition), number(row.calls_per_second), row.leader];

const nodeCells = (row) => [
  row.node,
  row.is_reachable ? number(row.calls_per_second) : badge("bad", "no response"),
  row.fsync_ms == null ? "–" : milliseconds(row.fsync_ms),
];

function slowCells(call) {
  const part = (ms) => h(2 * ms > call.total_ms ? "strong" : "span.muted", number(ms));
  return [
    [`${call.method} ${duration(Date.now() - call.at_unix_ms)} ago`, call.error && h("p.muted", call.error)],
    call.user,
    call.node,
    number(call.total_ms),
    ...[call.queue_ms, call.lock_ms, call.disk_ms, call.replication_ms].map(part),
    call.partition != null && keyOf(call),
  ];
}

export function top() {
  const seesAll = may("monitor");
  const scope = seesAll ? "Keys that you may not read are hidden." : "You see only your own calls.";
  const about = `Averages over the last 10 s. Keys and partitions are estimated from a sample. ${scope}`;
  const slowColumns = ["Call", "User", "Node", "Total ms", "Queue", "Lock", "Disk", "Replication", "Key"];
  return page("Top", about, "Usage/Top", ({ users, keys, partitions, nodes, slow_calls }) => [
    h(
      "div.halves",
      card(seesAll ? "Busiest users" : "Your load", ["User", "Calls / keys per s", "Errors/s", "In / out per s"], users, userCells),
      card("Hottest keys", ["Key", "Reads / writes per s", "Partition", "Main user"], keys, keyCells),
      seesAll && card("Busiest partitions", ["Partition", "Calls/s", "Leader"], partitions, partitionCells),
      nodes.length > 0 && card("Nodes", ["Node", "Calls/s", "Fsync"], nodes, nodeCells, Infinity),
    ),
    card("Slow calls", slowColumns, slow_calls, slowCells),
  ]);
}

function quotaRow({ prefix, used_bytes, limit_bytes, is_complete }) {
  const pattern = `${prefix}*`;
  const percent = Math.floor((100 * used_bytes) / limit_bytes);
  const bar = h("progress", { max: limit_bytes, value: used_bytes, "aria-label": `Usage of ${pattern}` });
  let state = is_complete ? badge("good", "ok") : badge("info", "counting");
  if (percent >= NEARLY_FULL_PERCENT) state = badge("warn", `${percent} % used`);
  if (Number(used_bytes) >= Number(limit_bytes)) state = badge("bad", "full");
  return [pattern, h("code", keyText(fromText(prefix)), "*"), [bar, size(used_bytes)], size(limit_bytes), state];
}

export function quotas() {
  const scope = may("monitor") ? "To change quotas, run rushkvctl quota." : "You see only the quotas that apply to your keys.";
  const about = `Below a full prefix, writes that add data fail. ${scope}`;
  const none = () =>
    may("monitor")
      ? placeholder("There are no quotas", command("rushkvctl quota set 'app/*' 10GiB"))
      : placeholder("No quota applies to your keys");
  return page("Quotas", about, "Usage/ListQuotas", ({ quotas }) =>
    h("section.card", quotas.length ? table("Quotas", ["Prefix", "Used", "Limit", "State"], quotas.map(quotaRow)) : none()),
  );
}
