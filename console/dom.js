// Each view describes its whole content, and only the differences reach the page. So a refresh keeps the focus, the
// selection and typed text. Strings only ever become text nodes and attributes.

/** Describes an element, such as `h("p.muted", { title }, "text")`. Items of a changing list need the attribute `key`. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  if (classes.length) attributes.class = classes.join(" ");
  return { tag, key, attributes, children: children.flat(Infinity) };
}

/** The id and the attributes with which each node was last drawn. */
const drawn = new WeakMap();

function create(tag) {
  if (tag === "svg" || tag === "path") return document.createElementNS("http://www.w3.org/2000/svg", tag);
  return tag ? document.createElement(tag) : new Text();
}

function setAttributes(node, attributes, before = {}) {
  for (const name in { ...before, ...attributes }) {
    const value = attributes[name] ?? false;
    if (value === (before[name] ?? false)) continue;
    if (name.startsWith("on") || name === "value") node[name] = attributes[name] ?? "";
    else if (value === false) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
}

function patch(parent, children) {
  // An omitted child is an empty text, so that its siblings keep their positions.
  let position = 0;
  const idOf = (child) => `${child?.tag} ${child?.key === undefined ? position++ : `=${child.key}`}`;
  const wanted = new Map(children.map((child) => [idOf(child), child]));
  const existing = new Map([...parent.childNodes].map((node) => [drawn.get(node)?.id, node]));
  for (const [id, node] of existing) if (!wanted.has(id)) node.remove();
  let next = parent.firstChild;
  for (const [id, child] of wanted) {
    const node = existing.get(id) ?? create(child?.tag);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    if (child?.tag) {
      setAttributes(node, child.attributes, drawn.get(node)?.attributes);
      patch(node, child.children);
      if (!drawn.has(node) && child.tag === "dialog") node.showModal();
      if (!drawn.has(node) && child.attributes.autofocus) node.focus();
    } else {
      const text = String(child === false ? "" : (child ?? ""));
      if (node.data !== text) node.data = text;
    }
    drawn.set(node, { id, attributes: child?.attributes });
  }
}

const kept = new Map();
let describePage;
let isScheduled = false;

/** Returns the result of `create(signal)`, which is kept for as long as each redraw asks for it. Then the signal aborts. */
export function keep(id, create) {
  if (!kept.has(id)) {
    const controller = new AbortController();
    kept.set(id, { controller, state: create(controller.signal) });
  }
  return Object.assign(kept.get(id), { isUsed: true }).state;
}

/** Focuses an element, also one that is no control. */
export function focusOn(node, options) {
  if (node.tabIndex < 0) node.tabIndex = -1;
  node.focus(options);
}

/** If the focused control is gone, users of the keyboard continue nearby: at the control with `data-resume`, if there is one. */
function resumeFocus(section) {
  const area = section?.isConnected ? section : document.querySelector("main");
  const control = area === section ? section.querySelector("[data-resume]:not(:disabled)") : null;
  focusOn(control ?? area, { preventScroll: !control?.matches("a") });
}

export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(() => {
    isScheduled = false;
    for (const entry of kept.values()) entry.isUsed = false;
    // A closed dialog has no focus if the button that opened it is disabled by now.
    const focused = document.querySelector("dialog") ?? document.activeElement;
    const section = focused?.closest("section");
    patch(document.getElementById("page"), describePage());
    if (focused !== document.body && document.activeElement === document.body) resumeFocus(section);
    for (const [id, entry] of kept) if (!entry.isUsed && kept.delete(id)) entry.controller.abort();
  });
}

export function update(state, changes) {
  Object.assign(state, changes);
  redraw();
}

export function mount(describe) {
  describePage = describe;
  addEventListener("hashchange", redraw);
  redraw();
}
