// Uses the console in Chromium. tests/system/python/test_console.py starts the cluster, and describes it on standard input.
// If SCREENSHOTS names a directory, it receives a picture of each inspected state in both themes.

const assert = require("node:assert/strict");
const { execSync } = require("node:child_process");
const fs = require("node:fs");
const http = require("node:http");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const { nodes, tokens, ...setup } = JSON.parse(fs.readFileSync(0, "utf8"));
const SLACK = Number(process.env.RUSHKV_SLACK ?? 1);
const HOSTILE = `<img src=x onerror="alert(1)"><script>alert(2)`;
const base = nodes[0].url;
const complaints = [];
const PHONE_WIDTH = 360;
let page;
let isQuestionExpected = false;

const see = (text) => page.getByText(text).first().waitFor();
const button = (name) => page.getByRole("button", { name, exact: true });
const follow = (name) => page.getByRole("link", { name, exact: true }).click();
const input = (name) => page.getByRole("textbox", { name, exact: true });
const visit = (place) => page.goto(`${base}/#/${place}`);

/** Calls the API like another client. */
function api(method, path, data) {
  return page.request.fetch(`${base}/v1/${path}`, { method, data, headers: { authorization: `Bearer ${tokens.admin}` } });
}
const valueOf = async (key) => (await api("GET", `kv/${key}`)).text();

async function putAll(puts) {
  const response = await api("POST", "batch-write", { operations: puts.map((put) => ({ put })) });
  assert((await response.json()).outcomes.every((outcome) => outcome.put));
}

/** Runs an action that makes the browser ask a question, declines, and returns the type of the question. */
async function decline(action) {
  isQuestionExpected = true;
  const [dialog] = await Promise.all([page.waitForEvent("dialog"), action()]);
  isQuestionExpected = false;
  return dialog.type();
}

const focused = (locator) => locator.and(page.locator(":focus"));

/** Presses Tab until a control has the focus, and checks that the user can see that. */
async function tabTo(locator, presses = 30) {
  await locator.and(page.locator(":not(:disabled)")).waitFor();
  while (!(await focused(locator).count())) {
    assert(presses-- > 0, `Tab does not reach ${locator}`);
    await page.keyboard.press("Tab");
  }
  const isVisible = (node) => {
    const { x, y, width, height } = node.getBoundingClientRect();
    const view = node.ownerDocument.defaultView;
    const top = node.ownerDocument.elementFromPoint(x + width / 2, y + height / 2);
    return node.contains(top) && view.getComputedStyle(node).outlineStyle !== "none";
  };
  assert(await locator.evaluate(isVisible), `the focus of ${locator} can't be seen`);
}

async function activate(locator, presses) {
  await tabTo(locator, presses);
  await page.keyboard.press("Enter");
}

/** Returns the parts of a page that are wider than their place. Only the grid of replicas may scroll sideways. */
function findOverflows(root) {
  const parts = [root, ...root.querySelectorAll(".card, .tree, .table td, .notice, .scroll:not(.blocks)")];
  return parts.filter((it) => it.scrollWidth > it.clientWidth + 1).map((it) => it.outerHTML.slice(0, 120));
}

/** Checks the accessibility and the width of the page: light on a desktop, and dark on a phone. */
async function inspect(name) {
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  const screenshots = process.env.SCREENSHOTS;
  for (const [colorScheme, width] of [["dark", PHONE_WIDTH], ...(screenshots ? [["dark", 1280]] : []), ["light", 1280]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 760 });
    const path = `${screenshots}/${tokens.admin ? "secured" : "open"}-${name}-${colorScheme}-${width}.png`;
    if (screenshots) await page.screenshot({ path, fullPage: true, caret: "initial" });
    const violations = await page.evaluate("axe.run({ resultTypes: ['violations'] }).then((it) => it.violations)");
    complaints.push(...violations.map((it) => `${name}, ${colorScheme}: ${it.id}: ${it.nodes[0].html}`));
    const overflows = await page.locator("html").evaluate(findOverflows);
    complaints.push(...overflows.map((it) => `${name}, ${width} px: too wide: ${it}`));
  }
}

async function signIn(token) {
  if (await button("Sign out").count()) await Promise.all([page.waitForEvent("load"), button("Sign out").click()]);
  await page.getByLabel("Token", { exact: true }).fill(token);
  await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
}

async function signingIn() {
  await signIn(`rushkv-token-${"0".repeat(64)}`);
  await see("is mistyped");
  await inspect("sign-in");
  await signIn(tokens.admin);
  assert.deepEqual(await page.evaluate("[Object.values(sessionStorage), localStorage.length]"), [[tokens.admin], 0]);
}

async function anEmptyStore() {
  await see("Everything is fine");
  await see("1 node can fail");
  await see(/iB for the log/);
  await inspect("empty-overview");
  await follow("Keys");
  await see(`-X PUT ${base}/v1/kv/greeting`);
  await inspect("empty-keys");
  await api("PUT", "kv/greeting", "hello");
  await follow("greeting");
  await see(/^hello$/);
}

async function theTreeSkipsLargeBranches() {
  await visit("cluster");
  for (let batch = 0; batch < 10; batch++) {
    await putAll(Array.from({ length: 500 }, (_, at) => ({ key: `session:${1000 + 500 * batch + at}`, value: "s" })));
  }
  await putAll([{ key: "user:1", value: '{"name":"Alice","id":12345678901234567890,"roles":["a"]}', ttl: "3h" }]);
  const scans = new Set();
  page.on("request", (request) => request.url().includes("/v1/kv?") && scans.add(request.url()));
  await follow("Keys");
  await see("user:");
  assert.equal(scans.size, 2);
  await follow("session:");
  await follow("Next page");
  await see("1050");
  await page.goBack();
  await see("1049");
  await visit("keys?prefix=user:&key=user:1");
  await see('"id": 12345678901234567890');
  await see("3 h");
  await inspect("keys");
  await button("Hex").click();
  await see("7b 22 6e");
}

async function countsStartOnRequestAndStopWithTheirPage() {
  const isCount = (url) => url.includes("/v1/count?");
  const counts = [];
  page.on("request", (request) => isCount(request.url()) && counts.push(request));
  const amountOf = (branch) => page.locator("li.counted", { has: page.getByRole("link", { name: branch, exact: true }) }).locator("> span");
  const keys = ["du/a/1", "du/a/b:2", "du/c:d/3", "du/top", "du/\xff/4"];
  await putAll(keys.map((key) => ({ key_base64: btoa(key), value: "123" })));
  await visit("keys?prefix=du/");
  await see("top");
  assert.equal(counts.length, 0);
  await button("Count keys").click();
  await see("5 keys, 49 B in total");
  const shown = await Promise.all(["a/", "c:", String.raw`\xff/`].map((branch) => amountOf(branch).textContent()));
  assert.deepEqual(shown, ["2 keys, 20 B", "1 key, 11 B", "1 key, 9 B"]);
  await inspect("counted");
  await follow("a/");
  await follow("b:");
  await follow("2");
  await button("Count keys").click();
  await see("1 key, 11 B in total");

  // A real node would need millions of keys for a second step. A call without an answer in this list hangs.
  const step = (key_count, page_token) => ({ json: { key_count, data_bytes: 0, prefixes: [{ prefix: "du/a/b:", key_count: 1000, data_bytes: 1024 }], page_token } });
  const answers = [step(1000, "next"), step(2000), { status: 409, json: { detail: "upgrade these nodes", reason: "CLUSTER_REFUSED" } }, step(1000, "next")];
  await page.route("**/v1/count?*", (route) => answers.length && route.fulfill(answers.shift()));
  await visit("keys?prefix=du/a/");
  await page.locator(".tree a[href*='key=du%2Fa%2F1']").waitFor();
  await button("Count keys").click();
  assert.equal(await amountOf("b:").textContent(), "2,000 keys, 2 KiB");
  const isSecondStep = (request) => isCount(request.url()) && request.postDataJSON().page_token === "next";
  assert.ok(isSecondStep(counts.at(-1)));
  await button("Count keys").click();
  await see("The keys can't be counted: upgrade these nodes");
  await Promise.all([page.waitForRequest(isSecondStep), button("Count keys").click()]);
  await see("Counting… 1,000 keys so far");
  // The limit is below the timeout of a call, which would end it, too.
  const isAborted = page.waitForEvent("requestfailed", { predicate: (request) => isCount(request.url()), timeout: 10_000 });
  await Promise.all([isAborted, visit("keys?prefix=user:")]);
  await page.unroute("**/v1/count?*");
  await api("POST", "batch-write", { operations: keys.map((key) => ({ delete: { key_base64: btoa(key) } })) });
}

async function editsOverwriteNobody() {
  await button("New key").press("Enter");
  await input("Key").fill("greeting");
  await page.keyboard.press("Tab");
  await page.keyboard.press("Tab");
  await page.keyboard.type("first");
  await button("Save").press("Enter");
  await see("the key exists");
  await input("Key").fill("app/a");
  await input("Time to live").fill("1h");
  await button("Save").click();
  await button("Edit").click();
  await input("Value").fill("mine");
  await page.keyboard.press("Shift+ArrowLeft");
  const box = await input("Value").boundingBox();
  await api("PUT", "kv/app/a?keep_ttl=true", "theirs");
  await see("while you were editing");
  // The focus, the selection, the text and the layout have survived the refresh.
  await page.keyboard.type("E");
  assert.deepEqual([await input("Value").inputValue(), await input("Value").boundingBox()], ["minE", box]);
  await button("Save").click();
  await see("Nothing was changed");
  await inspect("conflict");
  assert.equal(await valueOf("app/a"), "theirs");
  await button("Let my edit replace it").click();
  await button("Delete…").click();
  const saved = await api("GET", "kv/app/a");
  assert.deepEqual([await saved.text(), saved.headers()["rushkv-ttl-ms"] > 0], ["minE", true]);
  await api("PUT", "kv/app/a", "newer");
  await see("newer");
  await button("Delete").click();
  await see("Nothing was changed");
  await page.keyboard.press("Escape");
  await button("Delete…").click();
  await button("Delete").click();
  await see("This key does not exist");
}

async function whatIsShownCanBeTypedBack() {
  await putAll([{ key: "note: buy milk", value: "v", ttl: "30m" }]);
  await visit("keys?prefix=note:");
  await follow("buy milk");
  await see("30 min");
  await button("Edit").click();
  await input("Time to live").fill("soon");
  await button("Save").click();
  await see("Nothing was changed: expected a time");
  await input("Time to live").fill("30 min");
  // The draft outlasts its view.
  await follow("All keys");
  await see("No key is selected");
  assert.equal(await decline(() => page.evaluate("location.reload()")), "beforeunload");
  if (tokens.admin) assert.equal(await decline(() => button("Sign out").click()), "confirm");
  await page.locator(".notice", { hasText: "Not saved yet" }).getByRole("link", { name: "note: buy milk" }).click();
  assert.equal(await input("Time to live").inputValue(), "30 min");
  // What the user typed during a save would be lost.
  const saving = Promise.withResolvers();
  await page.route("**/batch-write", (route) => saving.promise.then(() => route.continue()), { times: 1 });
  await button("Save").click();
  await button("Saving…").waitFor();
  assert.equal(await input("Value").isEditable(), false);
  saving.resolve();
  await input("Value").waitFor({ state: "detached" });

  const typed = String.raw`note:\data\x64`;
  for (const [hasEscapes, suffix, stored] of [[false, "", typed], [true, String.raw`\xff a`, "note:\\datad\xff a"]]) {
    await button("New key").click();
    await input("Key").fill(typed + suffix);
    if (hasEscapes) await button(String.raw`Read \xNN as a byte`).last().click();
    await button("Save").click();
    const shown = page.locator(hasEscapes ? "h2.key .escaped" : "h2.key");
    assert.equal(await shown.textContent(), hasEscapes ? String.raw`note:\datad\xff a` : typed);
    assert((await (await api("POST", "batch-get", { keys_base64: [btoa(stored)] })).json()).results[0].record);
  }
  await input("Prefix").fill(typed);
  await button("Go").click();
  await follow(typed);

  const format = (call) => page.evaluate(`import("./console/format.js").then((it) => it.${call})`);
  assert.deepEqual([await format("size(1023 * 1024)"), await format("size(0.4)")], ["1023 KiB", "0 B"]);
  const times = await Promise.all([...[1000, 119_000, 1.8e6, 1e7, 1e11].map((ms) => `duration(${ms})`), "milliseconds(1200)"].map(format));
  assert.deepEqual(times, ["1 s", "119 s", "30 min", "3 h", "1157 d", "1200 ms"]);
  await putAll(times.map((ttl) => ({ key: "note:time", value: "", ttl })));
  const words = ["a b", "it's", "$(x);*", "[::1]", "~", ""];
  const printed = execSync(await format(`shellWords("printf", "%s|", ...${JSON.stringify(words)})`), { encoding: "utf8" });
  assert.deepEqual([printed, await format(String.raw`shellWords("*\0")`)], [`${words.join("|")}|`, undefined]);
}

async function theKeyboardIsEnoughOnAPhone() {
  const link = (name) => page.getByRole("link", { name, exact: true });
  const press = (key) => page.keyboard.press(key);
  await page.setViewportSize({ width: PHONE_WIDTH, height: 640 });
  await visit("keys?prefix=session:");
  await page.reload();
  await see("1049");
  await activate(button("Skip to the content"), 1);
  await tabTo(button("New key"), 2);
  await tabTo(link("session:"));
  await press("End");
  await focused(link("Next page")).press("Enter");
  await see("1050");
  await focused(link("session:")).waitFor();
  for (const key of ["ArrowDown", "ArrowDown", "Enter"]) await press(key);
  await link("1050").and(page.locator("[aria-current]")).waitFor();
  await see(/^s$/);
  // The 49 other keys are not in the way.
  await activate(button("Edit"), 1);
  await focused(input("Value")).waitFor();
  await press("Control+A");
  await page.keyboard.type("typed");
  await activate(button("Save"));
  await focused(button("Edit")).waitFor();
  assert.equal(await valueOf("session:1050"), "typed");
  await activate(button("Delete…"), 1);
  await focused(button("Cancel")).waitFor();
  await press("Escape");
  await page.locator("dialog").waitFor({ state: "detached" });
  await activate(button("Delete…"), 0);
  await activate(button("Delete"), 1);
  await see("This key does not exist");
  await focused(page.locator(".details")).waitFor();

  await activate(link("Cluster"));
  await activate(button("Remove node2"));
  await see("Partitions to move");
  await activate(button("Cancel"), 0);
  await page.locator("dialog").waitFor({ state: "detached" });
  await tabTo(button("Remove node2"), 0);

  // A tap on a key brings its value into view.
  await visit("keys?prefix=user:");
  await follow("1");
  await see("Alice");
  assert((await page.getByText("Alice").boundingBox()).y < 640);
  await page.setViewportSize({ width: 1280, height: 760 });
}

async function hostileKeysAndValues() {
  const keys = [HOSTILE, "..", "__proto__", "create", "a?b#c&d=%2F+,@ \xc2\xa0", "\xff\0", "\\x41", "\xe2\x80\xaetxt", "\xff".repeat(4096)];
  const values = [HOSTILE, "a\r\nb", "\xef\xbb\xbf", "", "\xff\0", "[".repeat(999) + "]".repeat(999), "null", " ", "x".repeat(9999)];
  await putAll(keys.map((key, at) => ({ key_base64: btoa(key), value_base64: btoa(values[at]) })));
  const read = async () => (await (await api("POST", "batch-get", { keys_base64: keys.map(btoa) })).json()).results;
  const before = await read();
  await follow("All keys");
  await see(HOSTILE);
  for (const link of await page.locator(".tree a[href*='key=']").all()) {
    await link.click();
    await link.and(page.locator("[aria-current]")).waitFor();
    await button("Edit").click();
    await button("Save").click();
    await input("Value").waitFor({ state: "detached" });
  }
  await inspect("hostile");
  const content = (added) => ({ record }) => [record.value, record.value_base64, record.version + added];
  assert.deepEqual((await read()).map(content(0)), before.map(content(1)));
}

async function foreignPagesGetNothing() {
  const server = http.createServer((_, response) => response.end("foreign")).listen(0, "127.0.0.1").unref();
  const other = await page.context().newPage();
  await other.goto(`http://127.0.0.1:${server.address().port}/`);
  await other.evaluate((url) => fetch(url, { method: "POST", mode: "no-cors" }).catch(() => {}), `${base}/v1/add/foreign`);
  // This name resolves to the node, as after a DNS rebinding.
  await other.goto(base.replace("127.0.0.1", "rebound.test"));
  await other.getByText("is not a name of this node").waitFor();
  await other.close();
  assert.match(await valueOf("foreign"), /NOT_FOUND/);
}

async function drainingUsersAndAuditLog() {
  await follow("Cluster");
  await button("Drain node2").click();
  await see("rushkvctl node drain node2");
  await inspect("drain");
  await button("Drain").click();
  await button("Undrain node2").click();
  await button("Undrain").click();
  await button("Drain node2").waitFor();
  await inspect("cluster");
  await follow("Users");
  await see(tokens.admin ? "read app/*" : "There are no users");
  await inspect("users");
  await follow("Audit log");
  await see("undrain node2");
  await inspect("audit");
  await follow("Overview");
  await api("PUT", "kv/app/b", "readable");
  await page.locator(".chart", { hasText: /^Calls.*peak (?!0\/s)\d/ }).waitFor();
  await page.locator(".chart", { hasText: /^Latency.*peak \d/ }).waitFor();
}

async function topAndQuotas() {
  await follow("Top");
  await api("PUT", "kv/hot/key", "value");
  for (let count = 0; count < 120; count++) await api("GET", "kv/hot/key");
  await see("hot/key");
  await inspect("top");
  // The node ranks by work, so a user with fewer calls can be first.
  const user = (name, calls, keys) => ({ user: name, calls_per_second: calls, keys_per_second: keys, errors_per_second: 0, received_bytes_per_second: 0, sent_bytes_per_second: 0 });
  const scanned = { key: btoa("big/"), is_prefix: true, partition: 0, reads_per_second: 9000, writes_per_second: 0, user: "scanner" };
  const json = { users: [user("scanner", 2, 9000), user("getter", 50, 50)], keys: [scanned], partitions: [], nodes: [], slow_calls: [] };
  await page.route("**/Usage/Top", (route) => route.fulfill({ json }));
  await see("big/*");
  const rows = await page.locator("tbody tr").allTextContents();
  assert.deepEqual(rows, ["scanner2 / 9,00000 B / 0 B", "getter50 / 5000 B / 0 B", "big/*9,000 / 0–scanner"]);
  await page.unroute("**/Usage/Top");
  await follow("Quotas");
  await see("There are no quotas");
  await api("POST", "rpc/Usage/SetQuota", { prefix: "hot/", limit_bytes: 1 });
  await page.getByRole("cell", { name: "full" }).waitFor();
  await inspect("quotas");
  await api("PUT", "kv/warm", "x".repeat(9500));
  await api("POST", "rpc/Usage/SetQuota", { prefix: "warm", limit_bytes: 10_000 });
  await see(/9\d % used/);
  await api("POST", "rpc/Usage/SetQuota", { prefix: "warm", remove: true });
  await api("POST", "rpc/Usage/SetQuota", { prefix: "hot/", remove: true });
  await api("DELETE", "kv/hot/key");
}

async function usersWithFewerRights() {
  await signIn(tokens.reader);
  await see("Tolerated failures");
  await visit("keys?prefix=app/&key=app/b");
  await see("readable");
  await see("Needs the right write");
  for (const name of ["New key", "Edit", "Delete…"]) assert(await button(name).isDisabled(), name);
  await inspect("read-only");
  await follow("Cluster");
  await see("Needs the right admin");
  for (const name of ["Drain node2", "Remove node2"]) assert(await button(name).isDisabled(), name);
  await follow("Overview");
  await signIn(tokens.writer);
  await button("New key").click();
  assert.equal(await input("Key").inputValue(), "in/");
  await input("Key").fill("out/a");
  await see("You may only write keys that start with in/");
  await input("Key").fill("in/a");
  await button("Save").click();
  await see("Saved in/a");
  await signIn(tokens.team);
  await visit("keys?prefix=ro/&key=ro/a");
  await see("You may only write keys that start with shop/");
  await button("New key").click();
  assert.equal(await input("Key").inputValue(), "shop/");
  await see("You may only write keys that start with shop/");
  await visit("");
  await signIn(tokens.app);
  await page.getByRole("heading", { name: "Keys", exact: true }).waitFor();
  for (const [view, right] of [["Users", "admin"], ["Cluster", "monitor"], ["Audit log", "admin"]]) {
    await follow(view);
    await see(`lacks the right ${right}`);
  }
  await inspect("forbidden");
  await follow("Keys");
  await see("app/");
  assert.equal(await button("Count keys").count(), 0);
  for (const name of ["app/", "b"]) await follow(name);
  await button("Count keys").click();
  await see("1 key, 13 B in total");
  await see("readable");
  await api("POST", "rpc/Users/RemoveUser", { user: "app" });
  await see("was revoked");
  await signIn(tokens.admin);
}

async function aTeamSeesItsOwnShare() {
  const setQuota = (prefix, change) => api("POST", "rpc/Usage/SetQuota", { prefix, ...change });
  await setQuota("other/", { limit_bytes: 10_000 });
  await signIn(tokens.team);
  await follow("Quotas");
  await see("No quota applies to your keys");
  await setQuota("shop/", { limit_bytes: 10_000 });
  await see("shop/*");
  assert.equal(await page.locator("tbody tr").count(), 1);
  await follow("Top");
  const headers = { authorization: `Bearer ${tokens.team}` };
  for (let count = 0; count < 10; count++) await page.request.get(`${base}/v1/kv/shop/a`, { headers });
  await page.getByRole("cell", { name: "team" }).first().waitFor();
  assert.equal(await page.getByRole("group", { name: "Your load" }).locator("tbody tr").count(), 1);
  assert.equal(await page.getByText("Busiest").count(), 0);
  await inspect("own-top");
  for (const prefix of ["other/", "shop/"]) await setQuota(prefix, { remove: true });
  await signIn(tokens.admin);
}

async function aRemovalShowsItsPlanFirst() {
  await follow("Cluster");
  await button("Remove node3").click();
  await see(/partition \d: node3 → node/);
  await see("rushkvctl cluster leave node3");
  await inspect("remove");
  await page.goBack();
  await button("Remove").waitFor({ state: "detached" });
}

async function aNodeDiesAndIsRemoved() {
  await follow("Overview");
  await see("Everything is fine");
  // Small replicas would move between two samples.
  await api("POST", "rpc/Maintenance/ControlMoves", { control: "MOVE_CONTROL_PAUSE" });
  const killedAt = Date.now();
  process.kill(nodes[3].pid, "SIGKILL");
  await page.getByText("node4 is down").first().waitFor({ timeout: 3000 * SLACK });
  console.log(`the page showed the failure after ${Date.now() - killedAt} ms`);
  await see("rushkvctl node replace node4");
  await inspect("down");
  await follow("Cluster");
  await page.locator("tr", { hasText: /Partition \d: node4 → .*waiting/ }).first().waitFor({ timeout: 40_000 * SLACK });
  await inspect("moving");
  await page.route("**/ListMoves", (route) => route.abort());
  await see("! outdated The moves can't be loaded");
  await page.unroute("**/ListMoves");
  await page.getByText("The moves can't be loaded").waitFor({ state: "detached" });
  await api("POST", "rpc/Maintenance/ControlMoves", { control: "MOVE_CONTROL_RESUME" });
  await page.locator("tr", { hasText: /Partition \d: node4 → node.*moved/ }).first().waitFor();
  await page.locator("td[aria-label=down]").first().waitFor({ state: "detached" });
  await inspect("healed");
  await button("Remove node4").click();
  await button("Remove").click();
  await button("Remove node4").waitFor({ state: "detached" });
}

async function theOwnNodeHangs() {
  process.kill(nodes[0].pid, "SIGSTOP");
  try {
    await see(/is \d+ s old/);
    assert.equal(await page.getByRole("link", { name: "node2" }).getAttribute("href"), `${nodes[1].url}/#/cluster`);
    assert(await button("Drain node2").isDisabled());
    await inspect("disconnected");
    await follow("Overview");
    await see("The state of the cluster is unknown");
  } finally {
    process.kill(nodes[0].pid, "SIGCONT");
  }
  await page.locator("main:not(.stale)").waitFor();
}

async function theOwnNodeIsRemoved() {
  // The pause of node1 may have caused elections.
  await see("Everything is fine");
  await follow("Cluster");
  await button("Remove node1").click();
  await see("node1 serves this page");
  await button("Remove").click();
  await page.locator("dialog").waitFor({ state: "detached" });
  await follow("Overview");
  const notice = page.getByRole("heading", { name: "node1 was removed" });
  await notice.waitFor({ timeout: 60_000 * SLACK });
  assert.equal(await page.getByRole("link", { name: "node2" }).getAttribute("href"), `${nodes[1].url}/#/`);
  assert.equal(await page.locator(".bad, .verdict, .offline").count(), 0);
  await inspect("removed");
  await page.reload();
  await notice.waitFor();
}

/** A real node is in this state for a few seconds, and a busy machine can add real problems. So this changes a response. */
async function aLeavingNodeRaisesNoAlarm() {
  await follow("Overview");
  const json = await (await api("POST", "rpc/Cluster/Overview", {})).json();
  Object.assign(json.nodes.find((it) => it.name === "node1"), { state: "NODE_STATE_LEAVING", replica_count: 0 });
  json.info.partitions_with_leader = json.info.partition_count;
  const problem = (reason, severity, title) => ({ reason, severity, title, nodes: ["node1"], message: "", fix: "" });
  json.problems = [problem("GROUP0_WITHOUT_LEADER", "SEVERITY_CRITICAL", "No leader"), problem("REPLICAS_MOVING", "SEVERITY_NOTICE", "Moving")];
  await page.route("**/Cluster/Overview", (route) => route.fulfill({ json }));
  await page.locator(".verdict.info h1", { hasText: /^Moving$/ }).waitFor();
  json.problems[0].nodes.push("node2");
  await page.locator(".verdict.bad", { hasText: "No leader" }).waitFor();
  // A verdict ends with the contact to the node.
  await follow("Cluster");
  await see("No leader (and 1 more). See what to do");
  await page.route("**/Cluster/Identify", (route) => route.abort());
  await see("node1 does not respond");
  assert.equal(await page.getByText("See what to do").count(), 0);
  await follow("Overview");
  // On a secured cluster, a removed node refuses every call of a user.
  const refusal = { status: 503, json: { reason: "UNAVAILABLE", detail: "this node serves no clients" } };
  await page.route("**/rpc/**", (route) => route.fulfill(refusal));
  await page.getByRole("heading", { name: "node1 was removed" }).waitFor();
  await page.unroute("**/Cluster/Overview");
  await page.unroute("**/Cluster/Identify");
  await page.unroute("**/rpc/**");
  await see("Everything is fine");
}

async function main() {
  const args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP rebound.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: setup.chromium, args });
  page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
  page.setDefaultTimeout(20_000 * SLACK);
  page.on("pageerror", (error) => complaints.push(error.stack));
  page.on("dialog", (dialog) => {
    if (!isQuestionExpected) complaints.push(`unexpected ${dialog.type()}: a script in a key or value has run, or a draft is left`);
    dialog.dismiss();
  });
  page.on("console", (it) => it.type() === "error" && !it.text().includes("Failed to load") && complaints.push(it.text()));
  page.on("request", (it) => (!it.url().startsWith(base) || it.url().includes("rushkv-token")) && complaints.push(it.url()));
  const common = [anEmptyStore, theTreeSkipsLargeBranches, countsStartOnRequestAndStopWithTheirPage, editsOverwriteNobody];
  common.push(whatIsShownCanBeTypedBack, hostileKeysAndValues, topAndQuotas, drainingUsersAndAuditLog);
  const secured = [signingIn, ...common, usersWithFewerRights, aTeamSeesItsOwnShare, aLeavingNodeRaisesNoAlarm];
  const open = [...common, theKeyboardIsEnoughOnAPhone, foreignPagesGetNothing];
  const steps = [...(tokens.admin ? secured : open), aRemovalShowsItsPlanFirst, aNodeDiesAndIsRemoved, theOwnNodeHangs];
  // A removal takes up to 15 s, so only one of the two clusters has it.
  if (!tokens.admin) steps.push(theOwnNodeIsRemoved);
  try {
    await visit("");
    for (const step of steps) {
      await step();
      console.log(`passed: ${step.name}`);
    }
    assert.equal(complaints.length, 0);
  } catch (error) {
    console.error((await page.innerText("body")).slice(0, 1000), complaints, error);
    process.exitCode = 1;
  } finally {
    await browser.close();
  }
}

main();
