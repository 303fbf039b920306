// Calls rushkv.v1 with a stock client, and checks error details.
//
//     node check_v1.js HOST:PORT [HOST:PORT ...]
//
// Works with all nodes of a cluster, and leaves no keys behind. Exits with 1 if a check fails.
"use strict";

const { randomUUID } = require("node:crypto");
const { call, credentials, grpc, load, main, stream } = require("./support");

const { v1 } = load("rushkv/v1/kv.proto", "rushkv/v1/cluster.proto").rushkv;
const { FAILED_PRECONDITION, INVALID_ARGUMENT, UNAVAILABLE } = grpc.status;

main(async (checks, addresses) => {
  const connect = (Stub) => addresses.map((address) => new Stub(address, credentials));
  const nodes = connect(v1.Kv);
  const ask = async (node, method, request) => (await call(node, method, request)).answer;
  const prefix = Buffer.from(`check-v1-js-${randomUUID()}/`);
  const keys = Array.from({ length: 24 }, (_, at) => Buffer.concat([prefix, Buffer.from([0, 255, at])]));

  for (const [at, node] of nodes.entries()) {
    const value = Buffer.from(`v${at}`);
    const precondition = at === 0 ? { absent: true } : { version: String(at) };
    for (const key of keys) await ask(node, "Put", { key, value, precondition });
    for (const other of nodes) {
      const found = await Promise.all(keys.map((key) => ask(other, "Get", { key })));
      const seen = found.map(({ record }) => [record.version, record.value.toString()]);
      checks.equal(`puts through node ${at + 1} are visible`, seen, Array(keys.length).fill([String(at + 1), `v${at}`]));
    }
  }
  const last = String(nodes.length);
  const invalid = [INVALID_ARGUMENT, "INVALID_ARGUMENT"];
  for (const node of nodes) {
    const conflict = { key: keys[0], value: Buffer.from("x"), precondition: { absent: true } };
    const details = { current_version: last };
    await checks.fails("a conflict", ask(node, "Put", conflict), FAILED_PRECONDITION, "PRECONDITION_FAILED", details);
    await checks.fails("an empty key", ask(node, "Get", { key: Buffer.alloc(0) }), ...invalid);
    const long = { key: Buffer.alloc(4097, "k") };
    await checks.fails("a long key", ask(node, "Get", long), INVALID_ARGUMENT, "TOO_LARGE", { limit: "4096" });

    const { outcomes } = await ask(node, "BatchWrite", {
      operations: [{ put: conflict }, { put: { key: keys[1], value: Buffer.from("batch") } }],
    });
    const summary = [outcomes[0].error.reason, outcomes[0].error.happened, outcomes[1].outcome];
    checks.equal("a batch returns each outcome", summary, ["PRECONDITION_FAILED", "no", "put"]);
    const { results } = await ask(node, "BatchGet", { keys });
    checks.equal("a batch over all partitions", results.map(({ record }) => record.key), keys);
    const messages = await stream(node, "Scan", { prefix });
    checks.equal("a scan is in order", messages.flatMap(({ records }) => records).map(({ key }) => key), keys);
  }

  const [job, claim] = ["{q}/job", "{q}/claim"].map((name) => Buffer.from(prefix + name));
  await ask(nodes[0], "Put", { key: job });
  const watch = nodes.at(-1).Watch({ prefix, changes_only: true }, { deadline: Date.now() + 10_000 });
  watch.on("error", () => {}); // The cancellation below is reported as an error.
  const kinds = [];
  for await (const { synced, events } of watch) {
    if (synced) {
      const then = [{ delete: { key: job } }, { put: { key: claim, ttl_ms: 1 } }];
      const take = (node) => ask(node, "Txn", { conditions: [{ key: job, exists: true }], then });
      const results = await Promise.all([...nodes, ...nodes].map(take));
      checks.equal("one transaction takes the job", results.filter(({ succeeded }) => succeeded).length, 1);
    }
    if (events.length > 0 && kinds.push(...events.map(({ kind }) => kind)) >= 3) break;
  }
  watch.cancel();
  checks.equal("a watch sees it, and an expiry", kinds, ["EVENT_KIND_PUT", "EVENT_KIND_DELETE", "EVENT_KIND_EXPIRE"]);

  const another = new grpc.Metadata();
  another.set("rushkv-cluster-id", "another");
  const meant = call(nodes[0], "Get", { key: keys[0] }, { metadata: another });
  await checks.fails("a call for another cluster", meant, UNAVAILABLE, "UNAVAILABLE", { requested_cluster_id: "another" });

  for (const cluster of connect(v1.Cluster)) {
    const info = await ask(cluster, "Info", {});
    checks.equal("the cluster info is correct", [info.node_count, info.problems], [nodes.length, []]);
    const { partition, hash } = await ask(cluster, "LocateKey", { key: keys[0] });
    const inside = BigInt(partition.first_hash) <= BigInt(hash) && BigInt(hash) <= BigInt(partition.last_hash);
    checks.holds("the hash of a key is in its partition", inside);
    cluster.close();
  }
  for (const [at, key] of keys.entries()) await ask(nodes[at % nodes.length], "Delete", { key });
  checks.equal("nothing is left", (await stream(nodes[0], "Scan", { prefix })).flatMap(({ records }) => records), []);
  for (const node of nodes) node.close();
});
