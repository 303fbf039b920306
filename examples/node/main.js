// Raises a score in a secured cluster, without overwriting a concurrent change. ../README.md shows how to run it.

const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");
const protobuf = require("protobufjs");

// Keys and values must be Buffers. A string would be decoded as Base64, and silently become another key.
const KEY = Buffer.from("app/score");
const TIMEOUT_MS = 5000;
const ATTEMPTS = 10;

// The part of google.rpc.Status that leads to the metadata of an ErrorInfo.
const Status = protobuf
  .parse(`
    syntax = "proto3";
    message Status { repeated Detail details = 3; }
    message Detail { string type = 1; ErrorInfo info = 2; }
    message ErrorInfo { string reason = 1; map<string, string> metadata = 3; }`)
  .root.lookupType("Status");

/** Returns one client for each node. gRPC's own balancing would keep calling a node that hangs. */
function connect() {
  for (const name of ["RUSHKV_SERVER", "RUSHKV_CA_FILE", "RUSHKV_TOKEN_FILE"]) {
    if (!process.env[name]) throw new Error(`${name} is not set; see examples/README.md`);
  }
  const definition = protoLoader.loadSync(`${__dirname}/../../proto/rushkv/v1/kv.proto`, { longs: String, defaults: true });
  const { Kv } = grpc.loadPackageDefinition(definition).rushkv.v1;
  const metadata = new grpc.Metadata();
  metadata.set("authorization", `Bearer ${fs.readFileSync(process.env.RUSHKV_TOKEN_FILE, "utf8").trim()}`);
  const credentials = grpc.credentials.combineChannelCredentials(
    grpc.credentials.createSsl(fs.readFileSync(process.env.RUSHKV_CA_FILE)),
    grpc.credentials.createFromMetadataGenerator((_, done) => done(null, metadata)),
  );
  // Each node of the cluster has this name in its certificate, whatever its address is.
  const options = { "grpc.ssl_target_name_override": "localhost" };
  return process.env.RUSHKV_SERVER.split(",").map((address) => new Kv(address, credentials, options));
}

/** Only the node can promise this. An error without its details comes from the connection or a proxy. */
function hadNoEffect(error) {
  const statuses = error.metadata?.get("grpc-status-details-bin") ?? [];
  return statuses.flatMap((it) => Status.decode(it).details).some((it) => it.info?.metadata.happened === "no");
}

async function raiseScore(nodes) {
  const temporary = ["FAILED_PRECONDITION", "UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"];
  for (let attempt = 1; ; attempt++) {
    // After any failure, the next attempt uses the next node. The write goes to one that has just responded.
    const kv = nodes[(attempt - 1) % nodes.length];
    const call = (method, request) => promisify(kv[method]).call(kv, request, { deadline: Date.now() + TIMEOUT_MS });
    let isWriting = false;
    try {
      const { record } = await call("Get", { key: KEY });
      const score = BigInt(record?.value.toString() ?? 0) + 1n;
      const etag = record?.etag;
      isWriting = true;
      await call("Put", { key: KEY, value: Buffer.from(`${score}`), precondition: etag ? { etag } : { absent: true } });
      return score;
    } catch (error) {
      if (isWriting && !hadNoEffect(error)) throw new Error(`the score may or may not have changed: ${error.message}`);
      const mayRetry = temporary.includes(grpc.status[error.code]) && attempt < ATTEMPTS;
      if (!mayRetry) throw new Error(`nothing has changed: ${error.message}`);
      await sleep(100 * attempt);
    }
  }
}

const nodes = connect();
raiseScore(nodes)
  .then((score) => console.log(`the score is ${score}`))
  .catch((error) => {
    console.error(error.message);
    process.exitCode = 1;
  })
  // A connection to a node that hangs would keep the process alive.
  .finally(() => process.exit());
