// The frame of the page: navigation, signing in, and the loss of the node. Each view has a URL such as #/keys?prefix=a.

import { TOKEN } from "./api.js";
import { focusOn, h, keep, mount } from "./dom.js";
import { duration } from "./format.js";
import { keepSampling, may, needsToken, session, setToken } from "./session.js";
import { cluster } from "./views/cluster.js";
import { keys } from "./views/keys.js";
import { overview } from "./views/overview.js";
import { discardDrafts, hasChanges } from "./views/record.js";
import { quotas, top } from "./views/usage.js";
import { audit, users } from "./views/users.js";
import { command, input, link, loaded, notice, placeholder, submit } from "./widgets.js";

const VIEWS = [
  { name: "", title: "Overview", draw: overview },
  { name: "cluster", title: "Cluster", draw: cluster },
  { name: "top", title: "Top", draw: top },
  { name: "keys", title: "Keys", draw: keys },
  { name: "quotas", title: "Quotas", draw: quotas },
  { name: "users", title: "Users", draw: users },
  { name: "audit", title: "Audit log", draw: audit },
];

const NOT_FOUND = { title: "Not found", draw: () => [h("h1", "Not found"), placeholder("The console has no such page")] };

function signIn() {
  const state = keep("sign in", () => ({ token: "", error: sessionStorage.getItem(TOKEN) && session.error }));
  const onsubmit = submit(state, async () => {
    // This also finds the token in the URL that rushkvctl prints.
    const token = /^(?:rushkv:\/\/(?=.*@))?([\w.~+/=-]+)(?:@|$)/.exec(state.token.trim());
    if (!token) throw new Error("Paste only the token, or the URL that contains it");
    setToken(token[1]);
  });
  if (location.protocol !== "https:") {
    return [h("h1", "Sign in"), notice("warn", "A token must not be sent without TLS. Open the node's main port with https://")];
  }
  return h(
    "form.card.narrow",
    { onsubmit },
    h("h1", "Sign in"),
    h("p", "This cluster is secured. Paste the token of a user. It stays in this tab."),
    h("label", "Token", h("input", input(state, "token", { type: "password", autofocus: true }))),
    state.error && notice("bad", state.error.message),
    h("button.primary", "Sign in"),
    h("p.muted", "To create a user with all rights, run this on a node:"),
    command("rushkvctl user add alice --allow monitor,admin --allow 'read,write *'"),
  );
}

function header(current) {
  const { identity, overview } = session;
  const tab = (view) => h("a", { href: link(view.name), "aria-current": view === current && "page" }, view.title);
  const place = [identity?.user, identity?.node].filter(Boolean).join(" on ");
  return h(
    "header",
    h("button.skip", { onclick: () => focusOn(document.querySelector("main")) }, "Skip to the content"),
    h(
      "div.row",
      h("strong.line", h("img", { src: "console/icon.svg", alt: "", width: 24, height: 24 }), "RushKV"),
      h("nav", { "aria-label": "Views" }, VIEWS.filter((view) => view.name || may("monitor")).map(tab)),
      h("span.muted.end.place", place, overview && ` · ${overview.info.cluster_name}`),
      sessionStorage.getItem(TOKEN) && h("button", { onclick: () => discardDrafts() && setToken() }, "Sign out"),
    ),
  );
}

/** Links to this view on the other nodes. They are unknown if this node has refused all calls since the page was loaded. */
function otherNodes() {
  const { node, addresses = {} } = session.identity ?? {};
  const others = Object.keys(addresses).filter((name) => name !== node).sort();
  const open = (name) => h("a", { href: `${location.protocol}//${addresses[name]}/${location.hash}` }, name);
  return others.length ? h("p.row", "Open another node:", others.map(open)) : undefined;
}

function removed({ name, message }) {
  return h(
    "section.card.problem.info",
    h("div", { role: "status" }, h("h1", `${name} was removed`)),
    h("p", "This node no longer belongs to the cluster, so it can't show its state or its keys."),
    otherNodes() ?? h("p", "Open the console of another node."),
    h("p.muted", message),
  );
}

function offline() {
  const { identity, error, updatedAt } = session;
  return h(
    "aside.notice.bad.offline",
    h("strong", { role: "alert" }, `${identity.node} ${error.reason ? `can't serve this page: ${error.message}` : "does not respond"}.`),
    h("p", `The data on this page is ${duration(Date.now() - updatedAt)} old. Reconnecting…`),
    otherNodes(),
  );
}

mount(() => {
  const [requested, ...query] = location.hash.slice(2).split("?");
  // The overview would only tell this user about a missing right.
  const name = requested === "" && !may("monitor") ? "keys" : requested;
  const view = VIEWS.find((view) => view.name === name) ?? NOT_FOUND;
  const isStale = session.updatedAt && session.error && !needsToken() && !session.removal;
  document.title = `${view.title} · RushKV`;
  let content = [h("h1", view.title), h("section.card", loaded(session))];
  if (needsToken()) content = signIn();
  // The user may want to copy an edit that can no longer be saved here.
  else if (session.removal && !(name === "keys" && hasChanges())) content = [];
  else if (session.identity) content = view.draw(Object.fromEntries(new URLSearchParams(query.join("?"))));
  const main = h(isStale ? "main.stack.stale" : "main.stack", { key: name }, session.removal && removed(session.removal), content);
  return [header(view), isStale && offline(), main];
});
keepSampling();
