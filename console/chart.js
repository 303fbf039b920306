// A line chart of one value in the history of this page.

import { h } from "./dom.js";
import { HISTORY_MS, session } from "./session.js";

/** Points that are further apart are not connected. */
const GAP_MS = 3500;

export function chart(title, name, format, tone = "info") {
  const last = session.history.at(-1);
  const points = session.history.filter((point) => point[name] !== undefined);
  const peak = Math.max(0, ...points.map((point) => point[name]));
  const lines = [];
  points.forEach((point, at) => {
    if (at === 0 || point.at - points[at - 1].at > GAP_MS) lines.push([]);
    lines.at(-1).push([100 - (100 * (last.at - point.at)) / HISTORY_MS, 100 - (75 * point[name]) / (peak || 1)]);
  });
  const path = (draw) => ({ d: lines.map(draw).join("") || "M0,0" });
  return h(
    `section.card.chart.${tone}`,
    h("h2", title),
    h("p.figure", last?.[name] === undefined ? "–" : format(last[name])),
    h(
      "svg",
      { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true },
      h("path.area", path((line) => `M${line[0][0]},100 ${line.join(" ")}V100z`)),
      h("path.axis", { d: "M0,25H100M0,100H100" }),
      h("path", path((line) => `M${line.join(" ")}h0.5`)),
    ),
    h("p.line.muted", "1 min", h("span.end", `peak ${points.length ? format(peak) : "–"}`)),
  );
}
