// Shows, creates, edits and deletes one key. Each write has a precondition: the record that the user has seen.

import { live, read, rpc, write } from "../api.js";
import { field, fromHex, fromText, toHex, toText } from "../bytes.js";
import { h, keep, redraw, update } from "../dom.js";
import { duration, size } from "../format.js";
import { may, prefixes, session } from "../session.js";
import { bytesOfKey, confirmation, facts, failedChange, go, input, keyInput, keyText, keysLink } from "../widgets.js";
import { limitsOf, loaded, notice, placeholder, submit, typedKey } from "../widgets.js";

/** The open editors by their keys. One in which the user has typed stays here after its view is gone. */
const drafts = new Map();
const NEW_KEY = Symbol("new key");
const parentOf = (key) => key.replace(/[^/:]*$/, "");
export const hasChanges = () => [...drafts.values()].some((draft) => draft.isChanged);

addEventListener("beforeunload", (event) => hasChanges() && event.preventDefault());

/** Returns false if the user wants to keep the drafts. */
export function discardDrafts() {
  if (hasChanges() && !confirm("Discard the changes that you have not saved?")) return false;
  drafts.clear();
  return true;
}

/** Links to the drafts that are out of sight, so that the user can find what the browser asks about. */
export function unsavedEdits({ key: shown, create }) {
  const keys = [...drafts.keys()].filter((key) => drafts.get(key).isChanged && key !== (create ? NEW_KEY : shown));
  const open = (key) =>
    key === NEW_KEY
      ? h("a", { href: keysLink({ create: true }) }, "the new key")
      : h("a.key", { href: keysLink({ prefix: parentOf(key), key }) }, keyText(key, { max: 60 }));
  return keys.length > 0 && notice("info", "Not saved yet: ", keys.map((key, at) => [at > 0 && ", ", open(key)]));
}

function draftOf(key) {
  keep(`draft ${typeof key} ${String(key)}`, (signal) => signal.addEventListener("abort", () => drafts.get(key)?.isChanged || drafts.delete(key)));
  return drafts.get(key);
}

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
const save = (draft, key, saved) =>
  submit(draft, async () => {
    const ttl = draft.ttl.trim();
    const expiry = /^(never|none)$/i.test(ttl) ? {} : ttl ? { ttl } : { keep_ttl: true };
    const precondition = draft.etag ? { etag: draft.etag } : { absent: true };
    await write({ put: { key_base64: btoa(key), value_base64: btoa(bytesOf(draft)), precondition, ...expiry } });
    await saved();
  });

function editor(draft, key, { onsubmit, cancel }, firstField) {
  const [placeholder, hint] = draft.etag ? ["Unchanged", "A time such as 30 min, or none"] : ["None", "A time such as 30 min"];
  // A successful save closes the editor, and would drop what was typed meanwhile.
  const readonly = draft.isBusy;
  return h(
    "form.stack",
    { key: "editor", onsubmit, oninput: () => update(draft, { isChanged: true }) },
    firstField,
    h("label", "Value", h("textarea", input(draft, "value", { rows: 8, readonly, autofocus: !firstField }))),
    choices("Format of the input", ["Text", "Hex"], draft.format, () => true, (format) => convert(draft, format)),
    h(
      "div",
      h("label", "Time to live", h("input", input(draft, "ttl", { placeholder, readonly, "aria-describedby": "ttl-hint" }))),
      h("p.muted", { id: "ttl-hint" }, hint),
    ),
    h(
      "div.row",
      h("button.primary", { disabled: !may("write", key) || !!session.error }, draft.isBusy ? "Saving…" : "Save"),
      h("button", { type: "button", onclick: cancel }, "Cancel"),
      !may("write", firstField ? "" : key) && limitsOf("write"),
    ),
    draft.error && failedChange(draft.error),
  );
}

function writablePrefix(prefix) {
  const own = prefixes("write");
  return may("write", prefix) ? prefix : (own.find((it) => it.startsWith(prefix)) ?? own[0] ?? prefix);
}

export function newRecord({ prefix }) {
  const draft = draftOf(NEW_KEY) ?? { key: typedKey(writablePrefix(prefix)), value: "", ttl: "", format: "Text" };
  drafts.set(NEW_KEY, draft);
  const key = bytesOfKey(draft.key);
  const leave = (place) => {
    draft.isChanged = false;
    go(keysLink(place));
  };
  const saved = () => (may("read", key) ? leave({ prefix: parentOf(key), key }) : update(draft, { isChanged: false, savedKey: key }));
  const attributes = { id: "new-key", required: true, readonly: draft.isBusy, autofocus: true };
  const name = h("div", h("label", { for: "new-key" }, "Key"), h("div.line", keyInput(draft.key, attributes)));
  return [
    h("h2", "New key"),
    editor(draft, key, { onsubmit: save(draft, key, saved), cancel: () => leave({ prefix }) }, name),
    draft.savedKey && !draft.isChanged && notice("good", "Saved ", h("code", keyText(draft.savedKey, { max: 200 })), ". You may not read this key."),
  ];
}

function viewer(found, state) {
  const names = Object.keys(found.formats);
  const has = (name) => found.formats[name] !== undefined;
  const format = [state.format, ...names].find(has);
  // "0 s" could not be typed again.
  const ttl = found.ttl_ms ? duration(Math.max(found.ttl_ms, 1000)) : "none";
  return h(
    "div.stack",
    facts({ Size: size(found.length), "Time to live": ttl, Revision: found.mod_revision, Version: found.version, Partition: found.partition }),
    choices("Format", names, format, has, (format) => update(state, { format })),
    found.length ? h("pre", { tabindex: 0 }, found.formats[format]) : h("p.muted", "The value is empty."),
  );
}

function conflict(draft, found, onsubmit) {
  const onclick = (event) => {
    draft.etag = found?.etag;
    return onsubmit(event);
  };
  const text = `This key ${found ? "was changed" : "was deleted or has expired"} while you were editing. Its present state is below. `;
  return notice("warn", text, h("button", { onclick }, "Let my edit replace it"));
}

export function record({ key }) {
  const current = live(`record ${key}`, (previous) => load(key, previous));
  const state = keep(`controls ${key}`, () => ({}));
  const [found, draft, name] = [current.data, draftOf(key), keyText(key, { max: 200 })];
  const disabled = !found || !!draft || !may("write", key) || !!session.error;
  const cancel = () => {
    drafts.delete(key);
    update(state, { etagToDelete: undefined });
  };
  const onsubmit = save(draft, key, () => current.refresh().then(cancel));
  const edit = () => {
    const format = isEditable(found.formats.Text) ? "Text" : "Hex";
    drafts.set(key, { etag: found.etag, format, value: found.formats[format], ttl: "" });
    redraw();
  };
  const remove = () => write({ delete: { key_base64: btoa(key), precondition: { etag: state.etagToDelete } } }).then(current.refresh);
  return [
    h(
      "div.row",
      h("h2.key.grow", name),
      h("button", { disabled, onclick: edit, "data-resume": true }, "Edit"),
      h("button", { disabled, onclick: () => update(state, { etagToDelete: found.etag }) }, "Delete…"),
    ),
    !may("write", key) && h("p.end", limitsOf("write")),
    draft && editor(draft, key, { onsubmit, cancel }),
    draft && !draft.isBusy && found !== undefined && draft.etag !== found?.etag && conflict(draft, found, onsubmit),
    loaded(current, () => (found ? viewer(found, state) : placeholder("This key does not exist"))),
    state.etagToDelete &&
      confirmation(
        { title: "Delete this key?", verb: "Delete", tone: "bad", action: remove, onclose: cancel },
        h("pre", name),
        h("p", "This can't be undone. If someone changes the key in the meantime, it is not deleted."),
      ),
  ];
}
