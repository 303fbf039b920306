#!/usr/bin/env python3
"""Uses the console in Chromium, on an open and on a secured cluster of four nodes. The steps are in
tests/console/console.js."""

import json
import pathlib
import shutil
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from clients import node_modules, secured_cluster
from harness import REPO, binary, check, finish, live_cluster, note, run

STEPS = REPO / "tests/console"
SETTINGS = ["--set", "cluster.replace_after=20s"]


def browse(nodes, scheme, tokens):
    setup = {
        "chromium": shutil.which("chromium"),
        "tokens": tokens,
        "nodes": [{"url": f"{scheme}://{node.address}", "pid": node.process.pid} for node in nodes],
    }
    env = {"NODE_PATH": str(node_modules(STEPS))}
    done = run(["node", STEPS / "console.js"], stdin=json.dumps(setup), env=env, timeout=600)
    for line in done.stdout.splitlines():
        note(line)


def main():
    with check("an open cluster"), live_cluster(4, *SETTINGS) as nodes:
        browse(nodes, "http", {})
    with check("a secured cluster"), secured_cluster(4, *SETTINGS) as (nodes, _, files):
        def add(name, *rules):
            argv = [binary("rushkvctl"), "-s", nodes[0].socket, "-o", "json", "user", "add", name]
            return json.loads(run([*argv, *(f"--allow={rule}" for rule in rules)]).stdout)["token"]

        admin = pathlib.Path(files["RUSHKV_TOKEN_FILE"]).read_text(encoding="ascii")
        browse(nodes, "https", {"admin": admin, "reader": add("reader", "read *", "monitor"), "app": add("app", "read app/*")})


if __name__ == "__main__":
    finish(main)
