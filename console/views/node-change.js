// Drains or removes a node, after showing what will happen.

import { rpc } from "../api.js";
import { h, keep, update } from "../dom.js";
import { count, duration, shellWords, size } from "../format.js";
import { session } from "../session.js";
import { command, confirmation, facts, link, notice } from "../widgets.js";

const onclose = () => location.replace(link("cluster"));

function equivalent(group, verb, name) {
  // Without the two hyphens, such a name would be a flag.
  const text = shellWords("rushkvctl", group, verb, ...(name.startsWith("-") ? ["--"] : []), name);
  return text && h("div", { key: "command" }, h("p.muted", "The same in a terminal:"), command(text));
}

function drain({ name, leader_count }) {
  const blocker = new Map(Object.entries(session.overview.assessments)).get(name)?.must_keep_running.join("; ");
  const action = () => rpc("Maintenance/Drain", { node: name });
  return confirmation(
    { title: `Drain ${name}?`, verb: "Drain", tone: "info", action, onclose },
    h("p", `${name} leads ${count(leader_count, "partition")}. Other nodes take over where they can. No data moves.`),
    h("p", "Until you undrain it, it is not ready for load balancers, and is not replaced while it is down."),
    blocker ? notice("warn", `Don't stop it now: ${blocker}`) : notice("good", "You can then stop it without an outage."),
    equivalent("node", "drain", name),
  );
}

function undrain({ name }) {
  const action = () => rpc("Maintenance/Drain", { node: name, cancel: true });
  return confirmation(
    { title: `Undrain ${name}?`, verb: "Undrain", tone: "info", action, onclose },
    h("p", `${name} can lead partitions again, and is replaced if it fails.`),
    equivalent("node", "undrain", name),
  );
}

function describe(plan) {
  if (plan.obstacles.length) return plan.obstacles.map((text) => notice("bad", `Not possible: ${text}`));
  const moves = plan.moves.map((it) => `partition ${it.partition}: ${it.from.join(", ")} → ${it.to.join(", ") || "removed"}`);
  return [
    facts({ "Partitions to move": plan.moves.length, "Data to copy": size(plan.total_bytes), "Estimated time": duration(Number(plan.duration_ms)) }),
    moves.length > 0 && h("pre", { tabindex: 0 }, moves.join("\n")),
    h("p", `Tolerated failures: ${plan.tolerated_before} now, ${plan.tolerated_during} meanwhile, ${plan.tolerated_after} afterwards.`),
    [plan.risk, ...plan.warnings].filter(Boolean).map((text) => notice("warn", `Warning: ${text}`)),
  ];
}

function remove({ name }) {
  // The plan is never refreshed, so the node applies exactly what the user has read, or rejects it as outdated.
  const { plan, error } = keep(`plan ${name}`, () => {
    const state = {};
    rpc("Maintenance/PlanChange", { change: `leave ${name}` }).then(
      (plan) => update(state, { plan }),
      (error) => update(state, { error }),
    );
    return state;
  });
  const action = plan?.obstacles.length === 0 && (() => rpc("Maintenance/ApplyPlan", { id: plan.id }));
  return confirmation(
    { title: `Remove ${name}?`, verb: "Remove", tone: "bad", action, onclose },
    h("p", `Its replicas move to other nodes. Then ${name} leaves the cluster for good.`),
    name === session.identity.node && notice("info", `${name} serves this page. Once it has left, continue on another node.`),
    error ? notice("bad", `Not possible: ${error.message}`) : plan ? describe(plan) : h("p.muted", "Planning…"),
    equivalent("cluster", "leave", name),
  );
}

const CHANGES = new Map(Object.entries({ drain, undrain, remove }));

export const nodeChange = (action, node) => node && CHANGES.get(action)?.(node);
