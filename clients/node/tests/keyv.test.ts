import suite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import Keyv5 from "keyv-5";
import * as vitest from "vitest";
import { KeyvRushKV } from "../src/adapters/keyv.ts";
import { connect } from "../src/index.ts";
import { startNode } from "../src/testing.ts";

const node = await startNode();
const client = connect(node.url, { timeout: 60_000 });
const store = () => new KeyvRushKV({ client });
vitest.afterAll(() => client.close().then(node.close));

// Keyv has published its suite only for version 5.
vitest.describe("Keyv 5", () => suite(vitest as never, Keyv5 as never, store));
vitest.describe("the iterator of Keyv 6", () => keyvIteratorTests(vitest as never, Keyv as never, store));

vitest.test("Keyv 6 keeps namespaces apart, and its keys expire", async () => {
  const outer = new Keyv({ store: store(), namespace: "a" });
  const inner = new Keyv({ store: store(), namespace: "a/b" });
  await outer.set("b/k", { from: "outer" }, 3_600_000);
  await inner.set("k", "inner");
  vitest.expect(await outer.getMany(["b/k", "k"])).toEqual([{ from: "outer" }, undefined]);
  vitest.expect((await client.getEntry("keyv/a/b/k"))?.ttl).toBeGreaterThan(3_000_000);
  await inner.setMany([{ key: "gone", value: 1 }]);
  vitest.expect(await inner.deleteMany(["gone", "missing"])).toEqual([true, false]);
  await outer.clear();
  vitest.expect([await outer.has("b/k"), await inner.get("k")]).toEqual([false, "inner"]);
});
