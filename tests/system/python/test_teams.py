"""Several teams share a secured cluster: who causes the load, quotas, and restrictions that last."""

import json
import os
import shutil

from harness import REPO, WAIT_MAX, Node, SecuredCluster, cli, ctl, poll, run

SETTING = "cluster.partitions=2"


def usage(cluster):
    return [(quota["used_bytes"], quota["state"]) for quota in cluster.ask("quota", "list")]


def expect_usage(cluster, expected):
    poll(f"the usage is {expected}", lambda: usage(cluster) == expected, WAIT_MAX, 0.3)


def test_top_names_the_user_the_key_and_the_disk(scratch):
    library = scratch / "slow_calls.so"
    run(["cc", "-shared", "-fPIC", REPO / "tests/harness/slow_calls.c", "-o", library])

    def prefix(node):
        return ["env", f"LD_PRELOAD={library}", f"SLOW_CALLS={node.home}"]

    with SecuredCluster(2, SETTING, "cluster.replicas=1", prefix=prefix) as cluster:
        viewer = {"RUSHKV_URL": cluster.add_user("viewer", "monitor", "read other/*")["url"]}

        def hot_keys():
            cli("-batch", "-commands=" + "put secret/hot v;" * 200, env={"RUSHKV_URL": cluster.url})
            return cluster.ask("top")["keys"]

        poll("a key is hot", hot_keys, WAIT_MAX)
        top = cluster.ask("top")
        assert (top["users"][0]["user"], top["keys"][0]["key"], top["keys"][0]["user"]) == ("app", "secret/hot", "app")
        assert top["partitions"][0]["partition"] == top["keys"][0]["partition"]

        # The other node forwards the call, and learns from the leader where its time went.
        other, leader = sorted(cluster.nodes, key=lambda node: node.name == top["partitions"][0]["leader"])
        (leader.home / "fsyncs").write_text("700")
        cli("-s", other.socket, "put", "secret/hot", "v")
        (leader.home / "fsyncs").unlink()
        slow = cluster.ask("top")["slow_calls"][0]
        assert (slow["method"], slow["key"], slow["node"]) == ("Put", "secret/hot", leader.name)
        assert slow["disk_ms"] > 600
        poll("it is logged", lambda: f"disk_ms={slow['disk_ms']}" in other.log(), WAIT_MAX)

        seen = ctl("-o", "json", "top", env=viewer).stdout
        assert json.loads(seen)["slow_calls"]
        assert "secret/hot" not in seen + other.log() + leader.log()

        leader.kill()
        partial = ctl("-s", other.socket, "-o", "json", "top", ok=(5,))
        assert json.loads(partial.stdout)["nodes"]
        assert f"{leader.name} does not respond" in partial.stderr


def test_usage_survives_splits_moves_and_a_failover():
    with SecuredCluster(3, "cluster.partitions=4") as cluster:
        cluster.cli("-batch", "-commands=" + "".join(f"put a/{number} value;" for number in range(100, 200)))
        cluster.ctl("quota", "set", "a/*", "1001B")
        expect_usage(cluster, [(1000, "ok")])
        cluster.split()
        expect_usage(cluster, [(1000, "ok")])
        cluster.replace(0)
        cluster.nodes[1].kill()
        cluster.cli("put", "a/200", "value")
        expect_usage(cluster, [(1010, "full")])
        assert "quota of a/* is full" in cluster.ctl("status").stdout


def test_a_restore_keeps_revocations_and_quotas(scratch):
    token, file, backups = scratch / "web.token", scratch / "users.toml", scratch / "backups"
    replacement = scratch / "new.token"
    token.write_text("rushkv-token-" + os.urandom(32).hex())
    file.write_text('[users.web]\nallow = ["read *"]\ntoken_files = ["web.token"]\n')
    (scratch / "quotas.toml").write_text('[users]\n[quotas]\n"a/*" = "5B"\n')
    with SecuredCluster(1, SETTING) as old, SecuredCluster(1, SETTING) as new:
        old.cli("put", "a/1", "value")
        for cluster in old, new:
            cluster.ctl("user", "apply", file)
        old.ctl("user", "apply", scratch / "quotas.toml")
        replacement.write_text(old.ask("user", "rotate", "web", "--grace=0", "--expires-in=1h")["token"])
        assert "TOKEN_EXPIRING" in [problem["reason"] for problem in old.ask("cluster", "health")["problems"]]
        key = {"RUSHKV_BACKUP_KEY_FILE": str(scratch / "key")}
        ctl("backup", "generate-key", scratch / "key")
        old.ctl("backup", "create", backups, env=key)
        new.ctl("user", "remove", "app")
        new.ctl("restore", backups, env=key)

        assert "stays invalid" in new.ctl("user", "apply", file).stderr
        new.cli("--token-file", token, "get", "a/1", ok=(2,))
        new.cli("--token-file", replacement, "get", "a/1")
        expect_usage(new, [(8, "full")])
        assert "the limit is 5 B" in new.cli("put", "a/2", "value", ok=(4,)).stderr
        poll("the cluster is healthy", lambda: new.ctl("cluster", "health", ok=None).returncode == 0, WAIT_MAX)


def test_a_node_needs_the_new_secret_to_join(scratch):
    with SecuredCluster(1, SETTING) as cluster:
        secret, (member,) = cluster.scratch / "secret", cluster.nodes
        stolen = shutil.copy(secret, scratch / "stolen")
        cluster.ctl("secret", "rotate", secret)
        poll("the member has both", lambda: "certificates were replaced" in member.log(), WAIT_MAX)
        node = Node(scratch / "node", f"security.secret_file={stolen}", f"peers={member.address}", "bootstrap=false")
        node.start()
        try:
            poll("it is refused", lambda: "lacks the new one" in node.log(), WAIT_MAX)
            assert len(cluster.ask("node", "list")) == 1
            shutil.copy(secret, stolen)
            node.await_ready()
        finally:
            node.kill()
