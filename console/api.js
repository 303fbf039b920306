// Calls the HTTP API of the node that served this page. Errors from the node have a `reason`; others have none.
// All URLs are relative, because a proxy may serve the page under a path.

import { keep, redraw, update } from "./dom.js";

export const TOKEN = "rushkv-token";

/** Longer than the deadline of a call on the node, and than the pauses of a watch. */
const TIMEOUT_MS = 12_000;

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const failure = ({ detail, message, reason, happened }) => Object.assign(new Error(detail ?? message), { reason, happened });

function lost() {
  throw failure({ message: "the node does not respond", happened: "unknown" });
}

async function send(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(`v1/${path}`, { headers, ...options }).catch(lost);
  if (!response.ok) throw failure(await response.json().catch(lost));
  return response;
}

async function call(path, body, { timeoutMs = TIMEOUT_MS, signal } = {}) {
  const signals = [AbortSignal.timeout(timeoutMs), signal].filter(Boolean);
  const options = { method: body ? "POST" : "GET", body: JSON.stringify(body), signal: AbortSignal.any(signals) };
  return (await send(path, options)).json().catch(lost);
}

/** Uses the URL-safe alphabet of Base64, because escapes would make the URL of a long key too long. */
const query = (parameters) => String(new URLSearchParams(parameters)).replaceAll("%2B", "-").replaceAll("%2F", "_");

export const rpc = (method, body = {}, timeoutMs) => call(`rpc/${method}`, body, { timeoutMs });
export const scan = (parameters) => call(`kv?${query({ timeout: "4s", ...parameters })}`);

/**
 * Yields the response of each step of a count, until it is complete or the signal aborts.
 * @param {string} prefix
 * @param {string} separator
 * @param {AbortSignal} signal
 */
export async function* countSteps(prefix, separator, signal) {
  const parameters = { prefix_base64: btoa(prefix), separator_base64: btoa(separator) };
  let token = "";
  do {
    // A token can be too long for a URL.
    const step = await call("count?timeout=4s", { ...parameters, page_token: token }, { signal });
    yield step;
    token = step.page_token;
  } while (token);
}

// Single keys go into batches, whose JSON carries binary keys and the whole record.

export async function read(key) {
  const [{ record, error }] = (await call("batch-get?timeout=4s", { keys_base64: [btoa(key)] })).results;
  if (error) throw failure(error);
  return record;
}

export async function write(operation) {
  // The user has not seen the batch, so the path of a field in it would not help.
  const withoutPath = (error) => Promise.reject(Object.assign(error, { message: error.message.replace(/^operations\[0\]\.\w+\.(ttl: )?/, "") }));
  const [{ error }] = (await call("batch-write", { operations: [operation] }).catch(withoutPath)).outcomes;
  if (error) throw failure(error);
}

/**
 * Calls `refresh` once a watch of the prefix has started, and returns at its first change. Following all changes of a busy
 * prefix would overwhelm the browser. It also returns in a hidden tab, because all tabs share six connections.
 */
export async function untilChanged(prefix, signal, refresh) {
  const done = new AbortController();
  const keys = query({ prefix_base64: btoa(prefix), changes_only: true, keys_only: true });
  let silence = setTimeout(() => done.abort(), TIMEOUT_MS);
  document.addEventListener("visibilitychange", () => done.abort(), { signal: done.signal });
  try {
    const response = await send(`watch?${keys}`, { signal: AbortSignal.any([signal, done.signal]) });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await reader.read()).done; ) {
      clearTimeout(silence);
      silence = setTimeout(() => done.abort(), TIMEOUT_MS);
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop();
      for (const line of lines.filter((line) => line.startsWith("data: "))) {
        const message = JSON.parse(line.slice(6));
        if (message.synced) await refresh();
        else if (message.events?.length) return;
      }
    }
  } finally {
    done.abort();
  }
}

/**
 * Returns `{ data, error }`, and keeps it current while it is shown: `load(previous)` runs again a second after `wait` has
 * returned. After an error, the previous data stays.
 */
export function live(id, load, wait) {
  return keep(id, (signal) => {
    const state = {};
    const refresh = () =>
      load(state.data).then(
        (data) => update(state, { data, error: undefined }),
        (error) => update(state, { error }),
      );
    (async () => {
      for (; !signal.aborted; await sleep(1000)) {
        if (document.hidden) continue;
        await refresh();
        // Without a watch, this falls back to polling.
        const refreshOrStop = () => refresh().then(() => state.error && Promise.reject(state.error));
        if (!state.error && !document.hidden) await wait?.(signal, refreshOrStop).catch(redraw);
      }
    })();
    return Object.assign(state, { refresh });
  });
}
