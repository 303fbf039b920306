// Parts that several views use.

import { fromEscaped, fromText, toEscaped, toText, toVisibleText } from "./bytes.js";
import { h, keep, update } from "./dom.js";
import { shorten } from "./format.js";
import { verdict } from "./problems.js";
import { may, prefixes, session } from "./session.js";

/** Each tone has a symbol, so that colour is never the only signal. */
export const SYMBOLS = { good: "✓", warn: "!", bad: "✕", info: "i" };

export function badge(tone, text) {
  if (!SYMBOLS[tone]) throw new Error(`there is no tone ${tone}`);
  return h(`span.badge.${tone}`, h("span", { "aria-hidden": true }, `${SYMBOLS[tone]} `), text);
}

export const notice = (tone, ...content) => h(`p.notice.${tone}`, { role: tone === "bad" ? "alert" : "status" }, content);
export const placeholder = (title, ...content) => h("div.stack.placeholder", h("h2", title), content);
export const missing = (right) => h("span.muted", "Needs the right ", h("code", right));
export const go = (url) => location.assign(url);

export function link(view, parameters = {}) {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return `#/${view}${query && `?${query}`}`;
}

export const keysLink = ({ prefix = "", from = "", key = "", create }) =>
  link("keys", { prefix: toEscaped(prefix), from: toEscaped(from), key: toEscaped(key), create });

/** Shows a key from the byte `start` on. Escapes appear only if it needs them, and are marked, so that no other key looks the same. */
export function keyText(key, { start = 0, max = Infinity } = {}) {
  // This stands for the earlier part, so that a space at `start` is an inner one.
  const before = start ? "/" : "";
  const bytes = before + key.slice(start);
  const cut = (text) => shorten(text.slice(before.length), max);
  const visible = toVisibleText(bytes);
  return visible === undefined ? h("span.escaped", { title: "\\xNN stands for a byte" }, cut(toEscaped(bytes))) : cut(visible);
}

/** Returns the state of a `keyInput` that starts with these bytes. */
export function typedKey(bytes) {
  const hasEscapes = toVisibleText(`/${bytes}/`) === undefined;
  return { text: hasEscapes ? toEscaped(bytes) : toText(bytes), hasEscapes };
}

export const bytesOfKey = ({ text, hasEscapes }) => (hasEscapes ? fromEscaped : fromText)(text);

/** Takes a key literally, unless the user turns on escapes. */
export function keyInput(typed, attributes) {
  const title = "Read \\xNN as a byte";
  const onclick = () => update(typed, { hasEscapes: !typed.hasEscapes });
  return [
    h("input.key", input(typed, "text", attributes)),
    h("button", { type: "button", title, "aria-label": title, "aria-pressed": String(typed.hasEscapes), onclick }, "\\xNN"),
  ];
}

/** Says where the user may read or write. It suggests no rule, because a key does not show which prefix is meant. */
export function limitsOf(right) {
  const own = prefixes(right).map((prefix, at) => [at > 0 && " or ", h("code", keyText(prefix, { max: 60 }))]);
  return own.length ? h("span.muted", `You may only ${right} keys that start with `, own) : missing(right);
}

/** The title of a view. Any problem of the cluster stands beside it, on one line, so that nothing below moves. */
export function heading(title) {
  const [tone, headline] = session.overview && !session.error && may("monitor") ? verdict(session.overview) : ["good"];
  const problem = tone !== "good" && h(`a.badge.${tone}`, { href: link("") }, `${SYMBOLS[tone]} ${headline}. See what to do`);
  return h("div.line.grow.heading", h("h1", title), problem);
}

export const facts = (all) => h("dl.facts", Object.entries(all).map(([name, it]) => h("div", h("dt", name), h("dd", it))));

/** Each row is an array: a unique key, and then the cells. */
export function table(label, columns, rows) {
  const head = h("thead", h("tr", columns.map((name) => h("th", name))));
  const cell = (content, at) => h("td", { "data-column": columns[at] }, content);
  const body = h("tbody", rows.map(([key, ...cells]) => h("tr", { key }, cells.map(cell))));
  const content = h(columns.length > 4 ? "table.table.wide" : "table.table", head, body);
  return h("div.scroll", { role: "group", "aria-label": label, tabindex: 0 }, content);
}

/** Shows a shell command with a button that copies it. Pass each word that is not a constant through `shellWords`. */
export function command(text) {
  if (!text) return undefined;
  const state = keep(`command ${text}`, () => ({ label: "Copy" }));
  async function onclick(event) {
    // Pages without TLS have no clipboard, except on localhost.
    getSelection().selectAllChildren(event.currentTarget.previousSibling);
    const isCopied = await navigator.clipboard?.writeText(text).then(() => true, () => false);
    update(state, { label: isCopied ? "Copied" : "Press Ctrl-C" });
  }
  return h("div.line", h("pre.grow", text), h("button", { type: "button", onclick }, state.label));
}

export function forbidden(rule) {
  const user = session.identity.user;
  return placeholder(
    "You don't have access to this",
    h("p", `The user ${user} lacks the right `, h("code", rule), ". Sign in as another user, or ask an administrator."),
  );
}

/** Shows the result of `live`, or why there is none. */
export function loaded({ data, error }, draw) {
  const isOutdated = data !== undefined && error?.reason && !session.error;
  if (data !== undefined) return [draw(data), isOutdated && notice("bad", `This may be outdated: ${error.message}`)];
  if (error) return placeholder("This can't be loaded", h("p", error.message), h("p.muted", "The page keeps trying."));
  return h("p.placeholder.muted", { role: "status" }, "Loading…");
}

/** Shows a view of the cluster's state. */
export function withOverview(title, draw) {
  if (may("monitor") && session.overview) return draw(session.overview);
  return [h("h1", title), h("section.card", may("monitor") ? loaded(session) : forbidden("monitor"))];
}

/** Binds an input to a field of `state`. */
export function input(state, name, attributes) {
  const oninput = (event) => update(state, { [name]: event.target.value });
  return { value: state[name], oninput, autocomplete: "off", spellcheck: "false", ...attributes };
}

/** Returns a handler that runs `action` unless it is already running, and stores its error in `state`. */
export const submit = (state, action) => async (event) => {
  event.preventDefault();
  if (state.isBusy) return;
  update(state, { isBusy: true, error: undefined });
  update(state, { error: await action().then(() => undefined, (error) => error), isBusy: false });
};

export function failedChange({ message, happened }) {
  return notice("bad", happened === "unknown" ? "The change may or may not have happened: " : "Nothing was changed: ", message);
}

/** Asks for a confirmation. `action` is omitted if the change is not possible. */
export function confirmation({ title, verb, tone, action, onclose }, ...content) {
  const state = keep(`dialog ${title}`, () => ({}));
  const close = () => document.querySelector("dialog")?.close();
  const onclick = submit(state, () => action().then(close));
  const buttons = [
    h("button.end", { onclick: close, autofocus: true }, "Cancel"),
    h(`button.primary.${tone}`, { onclick, disabled: !action || !!session.error }, state.isBusy ? "Working…" : verb),
  ];
  const parts = [h("h2", title), h("div.stack", content), state.error && failedChange(state.error), h("div.row", buttons)];
  return h("dialog.card", { key: title, onclose, "aria-label": title }, parts);
}

export function nodeState({ name, is_reachable, state }) {
  if (!is_reachable) return badge("bad", "down");
  if (session.overview.info.problems.some((it) => it.reason === "DISK_LOW" && it.nodes.includes(name))) return badge("bad", "low disk");
  const word = state.replace("NODE_STATE_", "").toLowerCase();
  return badge(word === "active" ? "good" : "warn", word);
}

/** Counts like the grid: a leader without a majority leads nothing. */
export function replicasOf({ name, replica_count }) {
  return `${replica_count}, leads ${session.overview.partitions.filter((it) => it.leader === name).length}`;
}
