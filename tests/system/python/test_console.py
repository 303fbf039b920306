"""Uses the console in Chromium, on an open and on a secured cluster of four nodes. The steps are in
tests/console/console.js."""

import json
import shutil

from harness import REPO, Cluster, SecuredCluster, node_modules, run

STEPS = REPO / "tests/console"
SETTING = "cluster.replace_after=20s"


def browse(nodes, scheme, tokens):
    setup = {
        "chromium": shutil.which("chromium"),
        "tokens": tokens,
        "nodes": [{"url": f"{scheme}://{node.address}", "pid": node.process.pid} for node in nodes],
    }
    env = {"NODE_PATH": str(node_modules(STEPS))}
    done = run(["node", STEPS / "console.js"], stdin=json.dumps(setup), env=env, timeout=600)
    print(done.stdout)


def test_an_open_cluster():
    with Cluster(4, SETTING) as cluster:
        browse(cluster.nodes, "http", {})


def test_a_secured_cluster():
    with SecuredCluster(4, SETTING, rules=["read app/*"]) as cluster:
        admin = cluster.add_user("checks", "read,write *", "monitor", "admin")
        reader = cluster.add_user("reader", "read *", "monitor")
        writer = cluster.add_user("writer", "write in/*")
        team = cluster.add_user("team", "read,write shop/*", "read ro/*")
        users = {"admin": admin, "reader": reader, "writer": writer, "team": team}
        tokens = {name: user["token"] for name, user in users.items()} | {"app": cluster.token}
        browse(cluster.nodes, "https", tokens)
