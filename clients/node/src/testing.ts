/** Starts a real node for your tests. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, writeFile } from "node:fs/promises";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { sleep } from "./time.ts";

/** This allows for a machine that runs other work. */
const START_MAX = 120_000;

/** The input of this script ends with the process of the tests, even if that is killed. */
const KEEPER =
  'dir=$1; shift; { "$@" & echo $! >"$dir/pid"; wait $!; echo "exit code $?"; } >"$dir/log" 2>&1 & read _; kill -9 $(cat "$dir/pid"); wait; rm -rf "$dir"';

export interface TestNode extends AsyncDisposable {
  /** Its address, for `connect`. */
  readonly url: string;
  /** Kills the node, and deletes its data. */
  close(): Promise<void>;
}

/**
 * Starts an empty node without TLS, on a free port of 127.0.0.1. The server is the program `rushkv` in the directory `$RUSHKV_BIN`, or else in
 * `$PATH`. It reads no configuration of this machine.
 *
 * @param settings Such as `"storage.engine=sled"`.
 */
export async function startNode(...settings: string[]): Promise<TestNode> {
  const directory = await mkdtemp(join(tmpdir(), "rushkv-"));
  const config = join(directory, "rushkv.toml");
  await writeFile(config, "");
  // With one partition, tests could rely on an order between keys that a larger cluster does not keep.
  const all = ["metrics.addr=off", "cluster.partitions=4", ...settings, "log.format=json"];
  const command = [
    join(process.env.RUSHKV_BIN?.trim() ?? "", "rushkv"),
    ...[`--config=${config}`, "--id=test", "--addr=127.0.0.1", "--port=0", `--data=${join(directory, "data")}`],
    ...all.map((setting) => `--set=${setting}`),
  ];
  const keeper = spawn("sh", ["-c", KEEPER, "sh", directory, ...command], {
    env: { PATH: process.env.PATH },
    stdio: ["pipe", "ignore", "ignore"],
    detached: true,
  });
  const exited = once(keeper, "exit");
  keeper.unref();
  (keeper.stdin as Socket).unref();
  const close = async (): Promise<void> => {
    keeper.ref();
    keeper.stdin.end();
    await exited;
  };

  let log = "";
  for (const deadline = performance.now() + START_MAX; performance.now() < deadline && !/^exit code/m.test(log);) {
    await sleep(20);
    log = await readFile(join(directory, "log"), "utf8").catch(() => "");
    const url = addressIn(log);
    if (url && log.includes('"message":"ready')) return { url, close, [Symbol.asyncDispose]: close };
  }
  await close();
  throw new Error(`the node has not started; is rushkv in $PATH, or in the directory $RUSHKV_BIN?\n${log}`);
}

function addressIn(log: string): string | undefined {
  const line = log.split("\n").find((line) => line.includes('"message":"listening for gRPC'));
  return line && /"addr":"([^"]+)"/.exec(line)?.[1];
}
