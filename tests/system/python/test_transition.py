"""Takes a running cluster from plaintext to TLS in the steps that docs/operations/switch-tls.md describes. All three
nodes can be reached by other hosts. No call may fail in the meantime.
"""

import contextlib
import json

from harness import CheckedLoad, Cluster, cli, ctl


def restart_nodes(cluster, *security):
    """Restart all nodes with these settings for security, one after the other."""
    for node in cluster.nodes:
        node.settings = [setting for setting in node.settings if not setting.startswith("security.")] + list(security)
        node.restart()
        cluster.wait_for("cluster", "health", seconds=60)


def test_no_call_fails(scratch):
    secret, ca, token = (scratch / name for name in ("cluster.secret", "ca.pem", "token"))
    with_secret = f"security.secret_file={secret}"
    with_tls = {"RUSHKV_CA_FILE": str(ca), "RUSHKV_TOKEN_FILE": str(token)}
    with (
        Cluster(3, "cluster.partitions=4", "security.insecure=true", host="0.0.0.0") as cluster,
        contextlib.ExitStack() as loads,
    ):
        cluster.wait_for("cluster", "health", seconds=60)
        plaintext = loads.enter_context(CheckedLoad(cluster, "plaintext/"))

        ctl("secret", "generate", secret)
        restart_nodes(cluster, with_secret, "security.transition=accept")
        assert 'transition = "accept"' in ctl("-s", cluster.servers, "-o", "table", "security", "status").stdout
        # A client without a token can't add a user.
        ctl("-s", cluster.servers, "user", "add", "stranger", "--allow", "admin", ok=(2,))

        ca.write_text(ctl("secret", "ca", secret).stdout)
        token.write_text(cluster.add_user("app", "read,write *", "monitor")["token"])
        cli("-s", cluster.servers, "put", "written", "over TLS", env=with_tls)
        encrypted = loads.enter_context(CheckedLoad(cluster, "encrypted/", **with_tls))
        restart_nodes(cluster, with_secret, "security.transition=dial")
        assert not plaintext.finish()["errors"]

        restart_nodes(cluster, with_secret)
        assert "review this user" in cluster.nodes[-1].log_path.read_text(errors="replace")
        assert not encrypted.finish()["errors"]

        health = ctl("-s", cluster.servers, "-o", "json", "cluster", "health", env=with_tls)
        assert not json.loads(health.stdout)["problems"]
        for node in cluster.nodes:
            assert node.cli("get", "written", ok=None).returncode != 0, f"{node.name} accepts plaintext"
        assert cli("-s", cluster.servers, "get", "written", env=with_tls).stdout.rstrip("\n") == "over TLS"
