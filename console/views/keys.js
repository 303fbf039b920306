// The keys as a tree, whose levels end with "/" or ":". One branch is open at a time.

import { countSteps, live, scan, untilChanged } from "../api.js";
import { field, fromEscaped, prefixEnd } from "../bytes.js";
import { h, keep, update } from "../dom.js";
import { count, shellWords, size } from "../format.js";
import { may, prefixes, session } from "../session.js";
import { bytesOfKey, command, go, heading, keyInput, keyText, keysLink, limitsOf, loaded, missing, notice, placeholder, submit, typedKey } from "../widgets.js";
import { newRecord, record, unsavedEdits } from "./record.js";

const PAGE = 50;
const SCAN_LIMIT = 26;
const KEY_BYTES_MAX = 4096;
const DEPTH_MAX = 8;
const LABEL_MAX = 120;
const CREDENTIALS = ' --cacert "$RUSHKV_CA_FILE" -H "Authorization: Bearer $(cat "$RUSHKV_TOKEN_FILE")"';

/** Lists a page of children. Each scan starts after the last child, so the size of a branch does not matter. */
async function children(prefix, from) {
  const [found, end] = [new Map(), prefixEnd(prefix)];
  let start = from.startsWith(prefix) ? from : prefix;
  do {
    const page = await scan({ start_base64: btoa(start), end_base64: btoa(end), keys_only: true, limit: SCAN_LIMIT });
    for (const key of page.records.map((it) => field(it, "key"))) {
      const level = /^[^/:]*[/:]/.exec(key.slice(prefix.length));
      const path = level ? prefix + level[0] : key;
      found.set(path, { path, isBranch: Boolean(level) });
      start = level || key.length === KEY_BYTES_MAX ? prefixEnd(path) : `${key}\0`;
    }
    if (!page.page_token) break;
  } while (found.size <= PAGE && start && start !== end);
  return [...found.values()];
}

/** @typedef {{ keys: number, bytes: number }} Amount The bytes are those of keys and values. */

/**
 * Counts the keys with a prefix, and those of each of its branches. It keeps no other branches, because there may be millions.
 * @param {string} prefix
 * @param {string[]} paths The branches.
 * @param {AbortSignal} signal
 * @param {(progress: string) => void} report
 * @returns {Promise<{ total: Amount, branches: Map<string, Amount> }>}
 */
async function countBranches(prefix, paths, signal, report) {
  const branches = new Map(paths.map((path) => [path, { keys: 0, bytes: 0 }]));
  // A count has one separator, so a level with both kinds of branches needs two passes.
  const separators = paths.length ? [...new Set(paths.map((path) => path.at(-1)))] : [""];
  let total;
  for (const [pass, separator] of separators.entries()) {
    for await (const step of countSteps(prefix, separator, signal)) {
      // The total includes the earlier steps, but the prefixes do not.
      total = { keys: step.key_count, bytes: step.data_bytes };
      for (const part of step.prefixes) {
        const amount = branches.get(field(part, "prefix"));
        if (!amount) continue;
        amount.keys += part.key_count;
        amount.bytes += part.data_bytes;
      }
      report(`${count(total.keys, "key")} so far${separators.length > 1 ? `, pass ${pass + 1} of ${separators.length}` : ""}`);
    }
  }
  return { total, branches };
}

/** @param {Amount} amount */
const amountText = ({ keys, bytes }) => `${count(keys, "key")}, ${size(bytes)}`;

/** A count reads all keys below the prefix, and raises the cluster version after an upgrade. So only the user starts it. */
function counter(state, prefix, found) {
  const onclick = submit(state, async () => {
    update(state, { result: undefined, progress: "" });
    const paths = found.slice(0, PAGE).filter((it) => it.isBranch).map((it) => it.path);
    const result = await countBranches(prefix, paths, state.signal, (progress) => update(state, { progress }));
    update(state, { result });
  });
  const title = "Count the keys and bytes of this prefix and its branches. This reads all its keys.";
  const status = state.isBusy ? `Counting… ${state.progress ?? ""}` : state.result && `${amountText(state.result.total)} in total`;
  return [
    h(
      "div.line",
      h("button", { onclick, title, disabled: !found || !!session.error }, "Count keys"),
      h("span.muted", { role: "status" }, status),
    ),
    state.error && notice("bad", `The keys can't be counted: ${state.error.message}`),
  ];
}

export function emptyStore() {
  const token = location.protocol === "https:" ? CREDENTIALS : "";
  const url = shellWords(new URL("v1/kv/greeting", location.href).href);
  return placeholder(
    "The store is empty",
    h("p", "Write a first key in a terminal. It appears here immediately."),
    command(url && `curl${token} -X PUT ${url} -d hello`),
  );
}

/** Tab stops at only one entry of the tree, so that a page of keys does not stand between a key and its value. */
function entry(symbol, label, place, { isCurrent, isTabStop = isCurrent } = {}) {
  const attributes = { href: keysLink(place), "aria-current": isCurrent, tabindex: isTabStop ? 0 : -1, "data-resume": isTabStop };
  if (place.key) attributes.onclick = revealDetails;
  return h("a", attributes, h("span", { "aria-hidden": true }, symbol), h("span.key", label));
}

function moveInTree(event) {
  const links = [...event.currentTarget.querySelectorAll("a")];
  const at = links.indexOf(event.target);
  const target = { ArrowUp: at - 1, ArrowDown: at + 1, Home: 0, End: links.length - 1 }[event.key];
  if (target === undefined || event.altKey || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  links[target]?.focus();
}

/** In a narrow window, the value is below the tree, where a click would seem to do nothing. The keyboard gets there with Tab. */
function revealDetails(event) {
  const [list, details] = event.currentTarget.closest(".browser").children;
  if (event.detail > 0 && details.offsetTop > list.offsetTop) details.scrollIntoView({ block: "nearest" });
}

function level(found, { prefix, from, key }, amounts) {
  const item = ({ path, isBranch }) => {
    const label = keyText(path, { start: path === prefix ? 0 : prefix.length, max: LABEL_MAX });
    const content = isBranch ? entry("▸", label, { prefix: path }) : entry("·", label, { prefix, from, key: path }, { isCurrent: path === key });
    const amount = amounts?.get(path);
    return h(amount ? "li.counted" : "li", { key: path }, content, amount && h("span.muted", amountText(amount)));
  };
  return h(
    "ul",
    from && h("li", entry("↑", "First page", { prefix })),
    found.slice(0, PAGE).map(item),
    found.length > PAGE && h("li", entry("↓", "Next page", { prefix, from: found[PAGE].path })),
    found.length === 0 && h("li.muted", "No keys here."),
  );
}

/** Puts the open level below its ancestors. */
function tree(prefix, content, hasCurrentKey) {
  const open = (path) => ({ isTabStop: !hasCurrentKey && path === prefix });
  for (const part of [...prefix.matchAll(/[^/:]*[/:]|[^/:]+/g)].slice(-DEPTH_MAX).reverse()) {
    const place = { prefix: prefix.slice(0, part.index + part[0].length) };
    const label = keyText(place.prefix, { start: part.index, max: LABEL_MAX });
    content = h("ul", h("li", { key: place.prefix }, entry("▾", label, place, open(place.prefix)), content));
  }
  const attributes = { "aria-label": "Keys", "aria-describedby": "tree-hint", onkeydown: moveInTree };
  return [
    h("nav.tree", attributes, entry("▾", "All keys", {}, open("")), content),
    h("p.muted.hint", { id: "tree-hint" }, "↑ and ↓ move, Enter opens, Tab leaves."),
  ];
}

/** Returns undefined if the user may read nothing under the prefix. */
function listing({ prefix, from }) {
  const wait = (signal, refresh) => untilChanged(prefix, signal, refresh);
  if (may("read", prefix)) return live(JSON.stringify([prefix, from]), () => children(prefix, from), wait);
  const allowed = prefixes("read").filter((it) => it.startsWith(prefix));
  return allowed.length ? { data: allowed.sort().map((path) => ({ path, isBranch: true })) } : undefined;
}

function details(place, list) {
  if (place.create) return newRecord(place);
  if (place.key ? !may("read", place.key) : !list) return placeholder("You don't have access to this", h("p", limitsOf("read")));
  if (place.key) return record(place);
  if (list.data?.length === 0 && !place.prefix && !place.from) return emptyStore();
  return placeholder("No key is selected", h("p.muted", "Choose a key to see its value. Both sides update as keys change."));
}

export function keys({ prefix = "", from = "", key = "", create }) {
  const place = { prefix: fromEscaped(prefix), from: fromEscaped(from), key: fromEscaped(key), create };
  const list = listing(place);
  const search = keep(`search ${prefix}`, () => typedKey(place.prefix));
  const onsubmit = submit(search, async () => go(keysLink({ prefix: bytesOfKey(search) })));
  // The signal ends a count when the user leaves this page of the tree.
  const counting = keep(`count ${JSON.stringify([prefix, from])}`, (signal) => ({ signal }));
  const hasCurrentKey = list?.data?.slice(0, PAGE).some((it) => !it.isBranch && it.path === place.key);
  const mayCreate = prefixes("write").length > 0;
  const onclick = () => go(keysLink({ prefix: place.prefix, create: true }));
  return [
    h(
      "div.row",
      heading("Keys"),
      !mayCreate && missing("write"),
      h("button.primary", { onclick, disabled: !mayCreate || !!session.error }, "New key"),
    ),
    h(
      "div.browser",
      h(
        "section.card",
        h("form.line", { onsubmit }, keyInput(search, { "aria-label": "Prefix", placeholder: "Prefix" }), h("button", "Go")),
        may("read", place.prefix) && counter(counting, place.prefix, list.data),
        tree(place.prefix, list && loaded(list, (found) => level(found, place, counting.result?.branches)), hasCurrentKey),
      ),
      h("section.card.details", unsavedEdits(place), details(place, list)),
    ),
  ];
}
