// Takes one sample for benches/run survey, with our library or with etcd3. ../../suite/survey/libraries.py has the arguments.

import { readFileSync } from "node:fs";
import { Etcd3 } from "etcd3";
import { connect } from "../../../clients/node/src/index.ts";

const WARM_UP_SECONDS = 2;

interface Store {
  get(key: string): Promise<Buffer | null | undefined>;
  put(key: string, value: Buffer): Promise<unknown>;
}

function etcd(hosts: string[]): Store {
  const client = new Etcd3({ hosts });
  return { get: (key) => client.get(key).buffer(), put: (key, value) => client.put(key).value(value).exec() };
}

const [name, addresses = "", keyFile = "", workload, callers, seconds] = process.argv.slice(2);
const store: Store = name === "etcd" ? etcd(addresses.split(",")) : connect(addresses);
const keys = readFileSync(keyFile, "utf8").trim().split("\n");
const value = Buffer.from(crypto.getRandomValues(new Uint8Array(100)));

async function sample(length: number): Promise<{ operations: number; seconds: number }> {
  const start = performance.now();
  let operations = 0;
  const call = async (): Promise<void> => {
    for (; performance.now() < start + length * 1000; operations++) {
      const key = keys[Math.floor(Math.random() * keys.length)] ?? "";
      if (workload === "put") await store.put(key, value);
      else if ((await store.get(key))?.length !== value.length) throw new Error(`${key} has a wrong value`);
    }
  };
  await Promise.all(Array.from({ length: Number(callers) }, call));
  return { operations, seconds: (performance.now() - start) / 1000 };
}

await sample(WARM_UP_SECONDS);
console.log(JSON.stringify(await sample(Number(seconds))));
process.exit();
