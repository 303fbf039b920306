/** What the shared scenarios don't cover. */

import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http2";
import type { AddressInfo } from "node:net";
import { promisify } from "node:util";
import { afterAll, expect, test } from "vitest";
import { BatchError, connect, InvalidArgumentError, LockTakenError, UnavailableError } from "../src/index.ts";
import { lineOf } from "../src/line.ts";
import { parseTarget } from "../src/settings.ts";
import { startNode } from "../src/testing.ts";

const node = await startNode();
const kv = connect(node.url, { timeout: 60_000 });
afterAll(() => kv.close().then(node.close));

test("URLs mean what they do in all libraries", () => {
  const hex = "ab".repeat(32);
  const lines = readFileSync(new URL("../../vectors/urls.txt", import.meta.url), "utf8")
    .trim()
    .split("\n");
  for (const line of lines.filter((line) => !line.startsWith("#"))) {
    const [url = "", expected] = line.replaceAll("HEX", hex).split(" ");
    if (expected === "invalid") {
      expect(() => parseTarget(url), line).toThrow(InvalidArgumentError);
      expect(() => parseTarget(url), line).not.toThrow(hex);
    } else {
      const { token, addresses, trust } = parseTarget(url);
      const query = trust?.hash ? `?ca=${trust.hash}` : "";
      expect(`rushkv://${token ? `${token}@` : ""}${addresses.join().replace("%", "%25")}/${query}`).toBe(expected);
    }
  }
});

test("any key and any value come back unchanged", async () => {
  const value = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
  for (const key of ["k/../a b+c&d=%2F#?", 'k\0\n"\\', "k😀é", `k${"€".repeat(1365)}`]) {
    await kv.put(key, value);
    const entry = await kv.getEntry(key);
    expect(entry).toMatchObject({ key, value });
    expect(await Array.fromAsync(kv.scan({ prefix: key }))).toEqual([entry]);
    expect(await kv.getMany([key])).toEqual([value]);
  }
});

test("a transaction can take a key of the maximum length", async () => {
  await kv.put(`{q}${"x".repeat(4093)}`, "");
  await kv.transact(async (tx) => tx.delete((await tx.scan({ prefix: "{q}" }, { limit: 1 }))[0]?.key ?? ""));
  expect((await kv.count({ prefix: "{q}" })).keys).toBe(0);
});

test("counters have 64 bits", async () => {
  const max = 2n ** 63n - 1n;
  expect(await kv.add("large", max - 1n)).toBe(max - 1n);
  expect((await kv.batch([{ kind: "add", key: "large", delta: 1 }]))[0]?.sum).toBe(max);
  const failed = await kv
    .batch(["small", "large"].map((key) => ({ kind: "add", key, delta: 1 })))
    .catch((error) => error);
  expect(failed).toBeInstanceOf(BatchError);
  expect(failed.results).toMatchObject([{ sum: 1n }, { reason: "PRECONDITION_FAILED" }]);
});

test("mistakes that the types would have caught write nothing", async () => {
  const untyped = (value: unknown) => value as never;
  await kv.put("kept", "1");
  for (const call of [
    () => kv.put("kept", "2", { ifEtag: untyped(undefined) }),
    () => kv.put("kept", untyped(2)),
    () => kv.put("kept", "2", untyped({ ifNotExists: true })),
    () => kv.put("kept", "2", untyped(1000)),
    () => kv.batch([untyped({ kind: "put", key: "kept", value: "2", etag: "0".repeat(16) })]),
    () => kv.transact((tx) => tx.delete("kept", untyped({ ifMatch: "" }))),
    () => kv.txn({ when: [{ key: "kept", value: "1", exists: false }], run: [{ kind: "delete", key: "kept" }] }),
    () => kv.count(untyped(Promise.resolve({ prefix: "k" }))),
    () => kv.put("half\uD83D", ""),
    () => kv.add("kept", 2 ** 53),
    () => kv.deleteRange(untyped({ prefix: undefined })),
    () => kv.deleteRange(untyped({ start: "a", stop: "b" })),
    () => kv.deleteRange({ prefix: "kept" }, { token: "" }),
    () => kv.txn(untyped({ if: [{ key: "kept", exists: false }], run: [{ kind: "delete", key: "kept" }] })),
  ]) {
    await expect(call(), String(call)).rejects.toThrow(InvalidArgumentError);
  }
  expect(String(await kv.get("kept"))).toBe("1");
});

test("large reads take several calls", async () => {
  const keys = Array.from({ length: 12 }, (_, number) => `big/${number}`);
  for (const key of keys) await kv.put(key, Buffer.alloc(1 << 20));
  expect((await kv.getMany(keys)).map((value) => value?.length)).toEqual(keys.map(() => 1 << 20));
  expect((await Array.fromAsync(kv.scan({ prefix: "big/" }))).length).toBe(12);
  let changes = 0;
  for await (const { kind } of await kv.watch({ prefix: "big/" }, { synced: true })) {
    if (kind === "synced") break;
    changes++;
  }
  expect(changes).toBe(12);
});

test("a burst of writes waits for its turn", async () => {
  const sums = await Promise.all(Array.from({ length: 1000 }, () => kv.add("burst")));
  expect(new Set(sums).size).toBe(1000);
});

test("a 200 from another server is no success, whatever the logger does", async () => {
  await using other = createServer((request, response) =>
    response.end(request.url.includes("Identify") ? '{"cluster_id":"c"}' : "{}"),
  );
  await once(other.listen(0, "127.0.0.1"), "listening");
  await using client = connect(`127.0.0.1:${(other.address() as AddressInfo).port}`, {
    timeout: 500,
    logger: {} as never,
  });
  await expect(client.put("a", "1")).rejects.toThrow(UnavailableError);
  await expect(client.getMany(["a"])).rejects.toThrow(UnavailableError);
});

test("closing a client releases its locks, and ends its watches", async () => {
  const other = connect(node.url, { timeout: 60_000 });
  const lock = await other.lock("closed", { ttl: 3_600_000 });
  const reading = Array.fromAsync(await other.watch({ key: "unused" }));
  await expect(kv.lock("closed", { wait: 0 })).rejects.toThrow(LockTakenError);
  await other.close();
  expect([await reading, lock.signal.aborted]).toEqual([[], true]);
  expect((await kv.lock("closed", { wait: 0 })).held).toBe(true);
});

test("a script can require the package, and exits without closing its client", async () => {
  const script = 'require("rushkv").connect(process.argv[1], { timeout: 60000 }).add("script").then(console.log)';
  expect(await promisify(execFile)(process.execPath, ["-e", script, node.url])).toEqual({ stdout: "1n\n", stderr: "" });
});

test("the line is that of the other libraries", () => {
  expect(["report", "a{b}c{d}", "a{}b"].map(lineOf)).toEqual(["report/line{report}/", "a{b}c{d}/line{b}/", undefined]);
});
