// The users and the audit log. To change users, operators run rushkvctl.

import { live, rpc } from "../api.js";
import { h } from "../dom.js";
import { time } from "../format.js";
import { may, session } from "../session.js";
import { command, forbidden, heading, keyText, loaded, placeholder, table } from "../widgets.js";

function page(title, about, method, draw) {
  const content = may("admin") ? loaded(live(method, () => rpc(method)), draw) : forbidden("admin");
  return [h("div", heading(title), h("p.muted", about)), h("section.card", content)];
}

function token({ id, expires_at_unix_ms: at }) {
  const expiry = at > 0 ? `${at > Date.now() ? "expires" : "expired"} ${time(at)}` : "does not expire";
  return h("p", h("code", id), h("span.muted", ` ${expiry}`));
}

export function users() {
  const about = session.identity.user
    ? "To change users, run rushkvctl user."
    : "This node needs no token, so everyone who can connect has all rights. See docs/operations/security.md.";
  const rule = (base64) => h("p", h("code", keyText(atob(base64))));
  const row = ({ name, rules, tokens }) => [name, h("strong", name), rules.map(rule), tokens.length ? tokens.map(token) : "none"];
  return page("Users", about, "Users/ListUsers", ({ users }) =>
    users.length
      ? table("Users", ["User", "Rules", "Token IDs"], users.map(row))
      : placeholder("There are no users", h("p", "Once the cluster is secured, create one for each application:"), command("rushkvctl user add app --allow 'read,write app/*'")),
  );
}

export function audit() {
  const who = ({ user, token, address }) => [user, h("p.muted", token && `token ${token} `, address && `from ${address}`)];
  const row = (it) => [it.number, [h("span.muted", `#${it.number} `), time(it.at_unix_ms)], h("code", it.change), who(it)];
  return page("Audit log", "The last 1,000 changes to users, nodes and settings, newest first.", "Users/ListAuditLog", ({ entries }) =>
    entries.length
      ? table("Audit log", ["When", "Change", "By"], entries.toReversed().map(row))
      : placeholder("Nothing has been changed yet", h("p.muted", "Reads and writes of keys are not recorded here.")),
  );
}
