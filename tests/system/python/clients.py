#!/usr/bin/env python3
"""Tests a stock gRPC client for Python with a single node and with a cluster of three. It uses the legacy API,
rushkv.v1, and the descriptor set from `make proto`. Also tests TLS and tokens, Join and Leave with separately started
nodes, the demo script, and the program for Node.js in examples/.

The checks are in tests/stock_client/*.py, which run in an environment created from requirements.txt.
"""

import contextlib
import hashlib
import json
import os
import pathlib
import pty
import re
import shutil
import signal
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, binary, check, finish, live_cluster, live_node, note, run

PYTHON = REPO / "tests/stock_client"
CACHE = pathlib.Path(os.environ.get("CACHE") or pathlib.Path.home() / ".cache/rushkv")


def kept(kind, *wanted):
    """Return a cache directory that is specific to the content of `wanted`."""
    digest = hashlib.sha256()
    for one in wanted:
        digest.update(one)
    return CACHE / f"{kind}-{digest.hexdigest()[:8]}"


def python_environment():
    """Return the interpreter of a virtual environment with the required packages. Create it if necessary."""
    base = kept("python", (PYTHON / "requirements.txt").read_bytes(), sys.version.encode())
    if not (base / "complete").exists():
        run([sys.executable, "-m", "venv", "--clear", base], timeout=120)
        run([base / "bin/python", "-m", "pip", "install", "--quiet", "-r", PYTHON / "requirements.txt"], timeout=400)
        (base / "complete").touch()
    return base / "bin/python"


def node_modules(project):
    """Return the directory with the packages from the lock file in `project`. Install them if necessary."""
    lock = (project / "package-lock.json").read_bytes()
    base = kept("node", lock, run(["node", "--version"]).stdout.encode())
    if not (base / "complete").exists():
        shutil.rmtree(base, ignore_errors=True)
        base.mkdir(parents=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(project / name, base)
        run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=base, timeout=400)
        (base / "complete").touch()
    return base / "node_modules"


def ask(argv, addresses, **options):
    """Run the checks of one client against these servers."""
    done = run([*argv, *addresses], timeout=180, ok=None, **options)
    if done.returncode != 0:
        raise Failed(done.stdout + done.stderr)
    note(done.stdout.strip().splitlines()[-1])


@contextlib.contextmanager
def secured_cluster(count=3, *settings):
    """Start `count` nodes with a secret file. Yield them, the URL for a client, and, for clients that do not support
    URLs, the environment variables that name the CA and token files."""
    ctl = binary("rushkvctl")
    with tempfile.TemporaryDirectory(prefix="rushkv-secured-", dir="/var/tmp") as scratch:
        scratch = pathlib.Path(scratch)
        secret, ca, token = scratch / "cluster.secret", scratch / "ca.pem", scratch / "token"
        run([ctl, "secret", "generate", secret])
        ca.write_text(run([ctl, "secret", "ca", secret]).stdout, encoding="ascii")
        with live_cluster(count, "--set", f"security.secret_file={secret}", *settings) as nodes:
            rules = [word for rule in ("read,write *", "monitor", "admin") for word in ("--allow", rule)]
            added = run([ctl, "--server", nodes[0].socket, "-o", "json", "user", "add", "checks", *rules])
            user = json.loads(added.stdout)
            token.write_text(user["token"], encoding="ascii")
            yield nodes, user["url"], {"RUSHKV_CA_FILE": str(ca), "RUSHKV_TOKEN_FILE": str(token)}


def secured(python):
    """Connect to the IP addresses of the nodes, with TLS and a token."""
    with secured_cluster() as (nodes, url, files):
        addresses = [node.address for node in nodes]
        with check("rushkv-cli needs only the URL that rushkvctl user add prints"):
            for words in (["put", "key", "value"], ["get", "key"], ["delete", "key"]):
                run([binary("rushkv-cli"), *words], env={"RUSHKV_URL": url})
        for script in sorted(PYTHON.glob("check_*.py")):
            with check(f"Python, {script.name}, TLS and a token"):
                ask([python, "-B", script], addresses, cwd=PYTHON, env=files)
        for version in ("-tls1_2", "-tls1_3"):
            with check(f"openssl s_client {version} verifies the certificate and the address of each node"):
                for address in addresses:
                    verify = ["-CAfile", files["RUSHKV_CA_FILE"], "-verify_return_error", "-verify_ip", "127.0.0.1"]
                    run(["openssl", "s_client", version, "-connect", address, *verify])
        with check("watches over gRPC and HTTP end when their user loses the right to read"):
            run([binary("rushkv-cli"), "put", "watched", "v"], env={"RUSHKV_URL": url})
            header = "Authorization: Bearer " + pathlib.Path(files["RUSHKV_TOKEN_FILE"]).read_text(encoding="ascii")
            curl = ["curl", "-sN", "--cacert", files["RUSHKV_CA_FILE"], "-H", header, f"https://{addresses[1]}/v1/watch?key=watched"]
            options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "env": {**os.environ, "RUSHKV_URL": url, "no_proxy": "*"}}
            commands = [[binary("rushkv-cli"), "watch", "watched"], curl, [*curl, "--http1.1"]]
            watchers = [subprocess.Popen(["timeout", "30", *argv], **options) for argv in commands]
            assert all(b"watched" in it.stdout.readline() for it in watchers)
            run([binary("rushkvctl"), "-s", nodes[0].socket, "user", "allow", "checks", "write *"])
            run([binary("rushkv-cli"), "put", "watched", "forbidden"], env={"RUSHKV_URL": url})
            for watcher in watchers:
                assert b"forbidden" not in watcher.stdout.read() and watcher.wait() != 124


def examples(modules):
    argv = ["node", "examples/node/main.js"]
    with secured_cluster() as (nodes, _, files), tempfile.TemporaryDirectory(prefix="rushkv-examples-") as scratch:
        added = run([binary("rushkvctl"), "-s", nodes[0].socket, "-o", "json", "user", "add", "reader", "--allow", "read *"])
        pathlib.Path(scratch, "reader").write_text(json.loads(added.stdout)["token"], encoding="ascii")
        nodes[0].stop()
        env = {"RUSHKV_SERVER": ",".join(it.address for it in nodes), "NODE_PATH": str(modules), **files}
        with check("the example for Node.js works without the first node, and recognizes a write without effect"):
            run([binary("rushkv-cli"), "delete", "app/score"], env=env, ok=(0, 3))
            scores = [run(argv, env=env).stdout for _ in range(2)]
            assert scores == ["the score is 1\n", "the score is 2\n"], scores
            assert run([binary("rushkv-cli"), "get", "app/score"], env=env).stdout.strip() == "2"
            refused = run(argv, env={**env, "RUSHKV_TOKEN_FILE": f"{scratch}/reader"}, ok=(1,)).stderr
            assert "nothing has changed" in refused and "may not write" in refused, refused
    with secured_cluster() as (nodes, _, files), check("the example for Node.js leaves a node that hangs"):
        env = {"RUSHKV_SERVER": ",".join(it.address for it in nodes), "NODE_PATH": str(modules), **files}
        nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            scores = [run(argv, env=env).stdout for _ in range(3)]
        finally:
            nodes[0].process.send_signal(signal.SIGCONT)
        assert scores == [f"the score is {score}\n" for score in (1, 2, 3)], scores


def main():
    with check("the Python environment is installed", needed=True):
        python = python_environment()
    with check("the packages of the Node.js example are installed", needed=True):
        modules = node_modules(REPO / "examples/node")
    examples(modules)
    secured(python)
    for engine in ("fjall", "sled"):
        settings = ("--set", f"storage.engine={engine}")
        for count, cluster in ((1, live_cluster(1, *settings)), (3, live_cluster(3, *settings))):
            with cluster as nodes:
                addresses = [node.address for node in nodes]
                for script in sorted(PYTHON.glob("check_*.py")):
                    with check(f"Python, {script.name}, {count} nodes, engine {engine}"):
                        ask([python, "-B", script], addresses, cwd=PYTHON)
        # Start the nodes separately, as users of the original Go version did.
        with live_node(*settings, name="one") as one, live_node(*settings, name="another") as another:
            with check(f"Python, the legacy Join and Leave merge two nodes and separate them again, engine {engine}"):
                ask([python, "-B", PYTHON / "join_original.py"], [one.address, another.address], cwd=PYTHON)
    with live_node() as node, tempfile.TemporaryDirectory(prefix="rushkv-protoset-") as scratch:
        with check("a client with only the descriptor set of make proto reads and writes"):
            descriptors = pathlib.Path(scratch) / "rushkv.pb"
            run(["sh", "-c", '"$0" --generate protoset > "$1"', binary("rushkv"), descriptors])
            run([python, "-B", REPO / "tests/system/python/protoset.py", descriptors, node.address], timeout=60)
        with check("examples/cli_demo.sh runs to its end and leaves no keys"):
            env = {"RUSHKV_CLI": str(binary("rushkv-cli"))}
            note(f"{len(run([REPO / 'examples/cli_demo.sh', node.address], env=env, timeout=120).stdout)} characters")
            left = node.cli("scan", "--keys-only", "-o", "plain").stdout
            if left.strip():
                raise Failed(left)
        with check("the commands of docs/guides/http.md print what the page shows"):
            page = (REPO / "docs/guides/http.md").read_text(encoding="utf-8").replace("localhost:8080", node.address)
            for commands, shown in re.findall(r"```bash\n(.*?)```\n(?:```text\n(.*?)\n```)?", page, re.S):
                output = run(["bash", "-euc", commands], env={"no_proxy": "*"}).stdout
                assert output.rstrip().endswith(shown) and '"happened"' not in output, output
        with check("Ctrl-C reaches a command under a lock, even in a process group of its own"):
            command = ["timeout", "20", "sh", "-c", "echo started; exec sleep 15"]
            pid, terminal = pty.fork()
            if pid == 0:
                # A background job ignores SIGINT, and so would its children.
                os.execvp("env", ["env", "--default-signal", binary("rushkv-cli"), "-s", node.address, "lock", "l", "--", *command])
            os.read(terminal, 100)
            os.write(terminal, b"\x03")
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            os.close(terminal)
            if code != 130:
                raise Failed(f"exit code {code}")


if __name__ == "__main__":
    finish(main)
