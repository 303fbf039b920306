// Takes a lock, and follows a watch, at the URL in the argument. The exit code is 0 if both work.
const assert = require("node:assert");
const { once } = require("node:events");
const { Etcd3, EtcdLockFailedError } = require("etcd3");

async function main() {
  const client = new Etcd3({ hosts: process.argv[2] });
  const watcher = await client.watch().prefix("node/").create();
  const arrival = once(watcher, "put");

  const lock = await client.lock("lock").acquire();
  await assert.rejects(client.lock("lock").acquire(), EtcdLockFailedError);
  await client.put("node/greeting").value("hello");
  await lock.release();
  await client.lock("lock").do(() => {});

  const [record] = await arrival;
  assert.equal(record.value.toString(), "hello");
  await watcher.cancel();
  client.close();
}

main().then(() => process.exit(0));
