#!/usr/bin/env python3
"""Takes a running cluster from plaintext to TLS in the steps that docs/operations/security.md describes. All three nodes can be
reached by other hosts. No call may fail in the meantime.
"""

import contextlib
import json
import pathlib
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import Failed, binary, check, finish, run
from upgrade import OPEN, Cluster, Load


def restart_nodes(cluster, *settings):
    """Restart all nodes with these settings, one after the other."""
    for number in range(len(cluster.nodes)):
        cluster.replace(number, binary("rushkv"), *settings)


def expect_no_errors(load):
    if errors := load.finish()["errors"]:
        raise Failed(f"calls failed: {errors}")


def main():
    with contextlib.ExitStack() as stack:
        scratch = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rushkv-tls-", dir="/var/tmp")))
        secret, ca, token = (scratch / name for name in ("cluster.secret", "ca.pem", "token"))
        with_secret = f"security.secret_file={secret}"
        cluster = stack.enter_context(Cluster(scratch, binary("rushkv"), OPEN))
        with check("three open nodes serve", needed=True):
            cluster.await_healthy()
        plaintext = stack.enter_context(Load(cluster, "plaintext/"))

        with check("the nodes restart with security.transition = accept", needed=True):
            run([binary("rushkvctl"), "secret", "generate", secret])
            restart_nodes(cluster, with_secret, "security.transition=accept")
        with check("a client without a token can't add a user"):
            cluster.ctl("user", "add", "stranger", "--allow", "admin", ok=(2,))
        with check("clients can change to TLS and a token", needed=True):
            ca.write_text(run([binary("rushkvctl"), "secret", "ca", secret]).stdout, encoding="ascii")
            local = [binary("rushkvctl"), "--server", cluster.nodes[0].socket, "-o", "json"]
            added = run([*local, "user", "add", "app", "--allow", "read,write *", "--allow", "monitor"])
            token.write_text(json.loads(added.stdout)["token"], encoding="ascii")
            cluster.env = {"RUSHKV_CA_FILE": str(ca), "RUSHKV_TOKEN_FILE": str(token)}
            cluster.cli("put", "written", "over TLS")
        encrypted = stack.enter_context(Load(cluster, "encrypted/"))
        with check("the nodes restart with security.transition = dial", needed=True):
            restart_nodes(cluster, with_secret, "security.transition=dial")
        with check("no call without TLS has failed"):
            expect_no_errors(plaintext)

        with check("the nodes restart without security.transition", needed=True):
            restart_nodes(cluster, with_secret)
        with check("the last node lists the users for review"):
            if "review this user" not in cluster.nodes[-1].log_path.read_text(errors="replace"):
                raise Failed(cluster.nodes[-1].log())
        with check("no call over TLS has failed"):
            expect_no_errors(encrypted)
        with check("the cluster is secured, and rejects connections without TLS"):
            if problems := json.loads(cluster.ctl("-o", "json", "cluster", "health").stdout)["problems"]:
                raise Failed(str(problems))
            for node in cluster.nodes:
                if node.cli("get", "written", ok=None).returncode == 0:
                    raise Failed(f"{node.address} accepts plaintext")
            if (found := cluster.cli("get", "written").stdout.rstrip("\n")) != "over TLS":
                raise Failed(repr(found))


if __name__ == "__main__":
    finish(main)
