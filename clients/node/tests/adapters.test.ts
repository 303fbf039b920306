import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { promisify } from "node:util";
import express from "express";
import session from "express-session";
import { afterAll, expect, test } from "vitest";
import { RushKVStore } from "../src/adapters/express-session.ts";
import { KeyvRushKV } from "../src/adapters/keyv.ts";
import { RateLimiterRushKV } from "../src/adapters/rate-limiter.ts";
import { connect, InvalidArgumentError } from "../src/index.ts";
import { startNode } from "../src/testing.ts";

const node = await startNode();
const client = connect(node.url, { timeout: 60_000 });
const store = new RushKVStore({ client });
let pause = { reached: Promise.withResolvers<void>(), over: Promise.withResolvers<void>() };

const app = express();
app.use(session({ store, secret: "test", resave: false, saveUninitialized: false, cookie: { maxAge: 3_600_000 } }));
app.get("/", async (request, response) => {
  const { slow, logout, ...changes } = request.query;
  if (slow) pause.reached.resolve();
  if (slow) await pause.over.promise;
  const { cookie: _, ...values } = Object.assign(request.session, changes);
  if (logout) request.session.destroy(() => response.json({}));
  else response.json(values);
});
const server = app.listen(0, "127.0.0.1");
await once(server, "listening");
afterAll(() =>
  client
    .close()
    .then(node.close)
    .then(() => void server.close()),
);

async function logIn() {
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
  const response = await fetch(`${url}?user=alice`);
  await response.json();
  const cookie = response.headers.getSetCookie().join().split(";")[0] ?? "";
  const visit = async (query = "") => (await fetch(`${url}?${query}`, { headers: { cookie } })).json();
  return { visit, key: `sessions/${/s%3A([^.]+)/.exec(cookie)?.[1]}` };
}

/** Makes a second request while the first one has loaded its session. */
async function overlap(visit: (query: string) => Promise<unknown>, first: string, second: string) {
  pause = { reached: Promise.withResolvers(), over: Promise.withResolvers() };
  const slow = visit(`slow=1&${first}`);
  await pause.reached.promise;
  await visit(second);
  pause.over.resolve();
  await slow;
}

test.each(["", "cart=1"])("a logout stays a logout during a request with %j", async (change) => {
  const { visit, key } = await logIn();
  await overlap(visit, change, "logout=1");
  expect([await visit(), await client.get(key)]).toEqual([{}, undefined]);
});

test("a request that changes nothing extends its session, and overwrites nothing", async () => {
  const { visit, key } = await logIn();
  await overlap(visit, "", "cart=1");
  await client.touch(key, 600_000);
  expect(await visit()).toEqual({ user: "alice", cart: "1" });
  expect((await client.getEntry(key))?.ttl).toBeGreaterThan(3_000_000);
});

test("a session ends at its deadline, although an outage has kept its key", async () => {
  await promisify(store.clear.bind(store))();
  const { visit, key } = await logIn();
  expect(await promisify(store.length.bind(store))()).toBe(1);
  await client.put(key, JSON.stringify({ ...JSON.parse(String(await client.get(key))), deadline: Date.now() }));
  expect([await visit(), await promisify(store.all.bind(store))()]).toEqual([{}, {}]);
});

test("a misplaced client or URL is refused", () => {
  for (const options of [client, node.url, { url: node.url }, { client: node.url, storeclient: client }] as never[]) {
    for (const Adapter of [RushKVStore, KeyvRushKV]) expect(() => new Adapter(options)).toThrow(InvalidArgumentError);
  }
  expect(() => new RateLimiterRushKV({ client, points: 1, duration: 1 } as never)).toThrow("storeClient");
});

test("a limiter lets exactly its points through", async () => {
  const limiter = new RateLimiterRushKV({ storeClient: client, points: 20, duration: 3600 });
  const results = await Promise.allSettled(Array.from({ length: 60 }, () => limiter.consume("alice")));
  const passed = results.filter((result) => result.status === "fulfilled").map(({ value }) => value);
  expect([passed.length, passed.filter((result) => result.isFirstInDuration).length]).toEqual([20, 1]);
  expect(await limiter.reward("alice", 45)).toMatchObject({ consumedPoints: 15, remainingPoints: 5 });
  expect((await limiter.get("alice"))?.msBeforeNext).toBeGreaterThan(3_000_000);
  await limiter.block("alice", 0);
  await expect(limiter.consume("alice")).rejects.toMatchObject({ consumedPoints: 22, msBeforeNext: -1 });
  expect([await limiter.delete("alice"), await limiter.get("alice")]).toEqual([true, null]);
});
