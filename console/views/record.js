// Shows, creates, edits and deletes one key. Each write has a precondition: the record that the user has seen.

import { live, read, rpc, write } from "../api.js";
import { field, fromHex, fromText, parse, show, toHex, toText } from "../bytes.js";
import { h, keep, update } from "../dom.js";
import { duration, shorten, size } from "../format.js";
import { may, session } from "../session.js";
import { confirmation, facts, failedChange, go, input, keysLink, loaded, missing, notice, placeholder, submit } from "../widgets.js";

/** Indents JSON without converting it, which would round large numbers. Returns undefined for other text. */
function indent(text) {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, 16))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    depth += { "{": 1, "[": 1, "}": -1, "]": -1 }[token] ?? 0;
    if (["{", "[", ","].includes(token)) return token + newline();
    if (["}", "]"].includes(token)) return newline() + token;
    return token === ":" ? ": " : token.trim();
  });
}

/** Returns null for a missing key. */
async function load(key, previous) {
  const found = await read(key);
  if (!found) return null;
  if (found.etag === previous?.etag) return { ...previous, ttl_ms: undefined, ...found };
  const partition = previous?.partition ?? (await rpc("Cluster/LocateKey", { key: btoa(key) })).partition.id;
  const bytes = field(found, "value");
  const text = found.value;
  return { ...found, partition, length: bytes.length, formats: { JSON: indent(text), Text: text, Hex: toHex(bytes) } };
}

function choices(label, names, current, isPossible, choose) {
  const button = (name) => {
    const attributes = { type: "button", "aria-pressed": String(name === current), disabled: !isPossible(name) };
    return h("button", { ...attributes, onclick: () => choose(name) }, name);
  };
  return h("div.line", { role: "group", "aria-label": label }, names.map(button));
}

/** A text area would change carriage returns. */
const isEditable = (text) => text !== undefined && !/[\0-\x08\x0b-\x1f]/.test(text);
const bytesOf = (draft) => (draft.format === "Hex" ? fromHex(draft.value) : fromText(draft.value));

function convert(draft, format) {
  try {
    const value = (format === "Hex" ? toHex : toText)(bytesOf(draft));
    if (!isEditable(value)) throw new Error("These bytes can only be edited as hex.");
    update(draft, { format, value, error: undefined });
  } catch (error) {
    update(draft, { error });
  }
}

/** `draft.etag` identifies the record that the draft replaces, or is undefined if the key must not exist. */
function editor(draft, key, { saved, cancel }, firstField) {
  const onsubmit = submit(draft, async () => {
    const ttl = draft.ttl.trim();
    const expiry = ttl === "never" ? {} : ttl ? { ttl } : { keep_ttl: true };
    const precondition = draft.etag ? { etag: draft.etag } : { absent: true };
    await write({ put: { key_base64: btoa(key), value_base64: btoa(bytesOf(draft)), precondition, ...expiry } });
    await saved();
  });
  const hint = draft.etag ? "Unchanged. Or a time such as 30m, or never" : "None. Or a time such as 30m";
  return h(
    "form.stack",
    { key: "editor", onsubmit },
    firstField,
    h("label", "Value", h("textarea", input(draft, "value", { rows: 8, autofocus: !firstField }))),
    choices("Format of the input", ["Text", "Hex"], draft.format, () => true, (format) => convert(draft, format)),
    h("label", "Time to live", h("input", input(draft, "ttl", { placeholder: hint }))),
    h(
      "div.row",
      h("button.primary", { disabled: !may("write", key) || !!session.error }, draft.isBusy ? "Saving…" : "Save"),
      h("button", { type: "button", onclick: cancel }, "Cancel"),
      !may("write", key) && missing(`write ${show(key)}*`),
    ),
    draft.error && failedChange(draft.error),
  );
}

export function newRecord({ prefix }) {
  const draft = keep("new key", () => ({ key: show(prefix), value: "", ttl: "", format: "Text" }));
  const key = parse(draft.key);
  const saved = () => go(keysLink({ prefix: key.replace(/[^/:]*$/, ""), key }));
  const name = h("label", "Key", h("input.key", input(draft, "key", { required: true, autofocus: true })));
  return [h("h2", "New key"), editor(draft, key, { saved, cancel: () => go(keysLink({ prefix })) }, name)];
}

function viewer(found, state) {
  const names = Object.keys(found.formats);
  const has = (name) => found.formats[name] !== undefined;
  const format = [state.format, ...names].find(has);
  const ttl = found.ttl_ms ? duration(found.ttl_ms) : "none";
  return h(
    "div.stack",
    facts({ Size: size(found.length), "Time to live": ttl, Revision: found.mod_revision, Version: found.version, Partition: found.partition }),
    choices("Format", names, format, has, (format) => update(state, { format })),
    found.length ? h("pre", { tabindex: 0 }, found.formats[format]) : h("p.muted", "The value is empty."),
  );
}

function conflict(draft, found) {
  const onclick = () => update(draft, { etag: found?.etag, error: undefined });
  const text = `This key ${found ? "was changed" : "was deleted or has expired"} while you were editing. Its present state is below. `;
  return notice("warn", text, h("button", { onclick }, "Let my edit replace it"));
}

export function record({ key }) {
  const current = live(`record ${key}`, (previous) => load(key, previous));
  const state = keep(`controls ${key}`, () => ({}));
  const [found, draft, name] = [current.data, state.draft, shorten(show(key), 200)];
  const disabled = !found || !!draft || !may("write", key) || !!session.error;
  const cancel = () => update(state, { draft: undefined, etagToDelete: undefined });
  const edit = () => {
    const format = isEditable(found.formats.Text) ? "Text" : "Hex";
    update(state, { draft: { etag: found.etag, format, value: found.formats[format], ttl: "" } });
  };
  const remove = () => write({ delete: { key_base64: btoa(key), precondition: { etag: state.etagToDelete } } }).then(current.refresh);
  return [
    h(
      "div.line",
      h("h2.key.grow", name),
      h("button", { disabled, onclick: edit }, "Edit"),
      h("button", { disabled, onclick: () => update(state, { etagToDelete: found.etag }) }, "Delete…"),
    ),
    !may("write", key) && h("p.end", missing("write")),
    draft && editor(draft, key, { saved: () => current.refresh().then(cancel), cancel }),
    draft && !draft.isBusy && draft.etag !== found?.etag && conflict(draft, found),
    loaded(current, () => (found ? viewer(found, state) : placeholder("This key does not exist"))),
    state.etagToDelete &&
      confirmation(
        { title: "Delete this key?", verb: "Delete", tone: "bad", action: remove, onclose: cancel },
        h("pre", name),
        h("p", "This can't be undone. If someone changes the key in the meantime, it is not deleted."),
      ),
  ];
}
