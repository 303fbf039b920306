#!/usr/bin/env python3
"""Tests stock gRPC clients for Python and Node.js with a single node and with a cluster of three. They use the legacy
API, rushkv.v1, and the descriptor set from `make proto`. Also tests TLS and tokens, Join and Leave with separately
started nodes, and the demo script.

The checks are in tests/python/*.py, which run in an environment created from requirements.txt, and in tests/node/*.js,
which run with the packages of package-lock.json.
"""

import contextlib
import hashlib
import json
import os
import pathlib
import pty
import shutil
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, binary, check, finish, live_cluster, live_node, note, run

PYTHON = REPO / "tests/python"
NODE = REPO / "tests/node"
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


def node_modules():
    """Return the directory with the packages from the lock file. Install them if necessary."""
    lock = (NODE / "package-lock.json").read_bytes()
    base = kept("node", lock, run(["node", "--version"]).stdout.encode())
    if not (base / "complete").exists():
        shutil.rmtree(base, ignore_errors=True)
        base.mkdir(parents=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(NODE / name, base)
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
def secured_cluster(count=3):
    """Start `count` nodes with a secret file. Yield them, the URL for a client, and, for clients that do not support
    URLs, the environment variables that name the CA and token files."""
    ctl = binary("rushkvctl")
    with tempfile.TemporaryDirectory(prefix="rushkv-secured-", dir="/var/tmp") as scratch:
        scratch = pathlib.Path(scratch)
        secret, ca, token = scratch / "cluster.secret", scratch / "ca.pem", scratch / "token"
        run([ctl, "secret", "generate", secret])
        ca.write_text(run([ctl, "secret", "ca", secret]).stdout, encoding="ascii")
        with live_cluster(count, "--set", f"security.secret_file={secret}") as nodes:
            rules = [word for rule in ("read,write *", "monitor", "admin") for word in ("--allow", rule)]
            added = run([ctl, "--server", nodes[0].socket, "-o", "json", "user", "add", "checks", *rules])
            user = json.loads(added.stdout)
            token.write_text(user["token"], encoding="ascii")
            yield nodes, user["url"], {"RUSHKV_CA_FILE": str(ca), "RUSHKV_TOKEN_FILE": str(token)}


def secured(python, modules):
    """Connect to the IP addresses of the nodes, with TLS and a token."""
    with secured_cluster() as (nodes, url, files):
        addresses = [node.address for node in nodes]
        with check("rushkv-cli needs only the URL that rushkvctl user add prints"):
            for words in (["put", "key", "value"], ["get", "key"], ["delete", "key"]):
                run([binary("rushkv-cli"), *words], env={"RUSHKV_URL": url})
        for script in sorted(PYTHON.glob("check_*.py")):
            with check(f"Python, {script.name}, TLS and a token"):
                ask([python, "-B", script], addresses, cwd=PYTHON, env=files)
        for script in sorted(NODE.glob("check_*.js")):
            with check(f"Node.js, {script.name}, TLS and a token"):
                ask(["node", script], addresses, cwd=NODE, env={"NODE_PATH": str(modules), **files})
        for version in ("-tls1_2", "-tls1_3"):
            with check(f"openssl s_client {version} verifies the certificate and the address of each node"):
                for address in addresses:
                    verify = ["-CAfile", files["RUSHKV_CA_FILE"], "-verify_return_error", "-verify_ip", "127.0.0.1"]
                    run(["openssl", "s_client", version, "-connect", address, *verify])


def main():
    with check("the Python environment is installed", needed=True):
        python = python_environment()
    with check("the Node.js packages are installed", needed=True):
        modules = node_modules()
    secured(python, modules)
    for engine in ("fjall", "sled"):
        settings = ("--set", f"storage.engine={engine}")
        for count, cluster in ((1, live_cluster(1, *settings)), (3, live_cluster(3, *settings))):
            with cluster as nodes:
                addresses = [node.address for node in nodes]
                for script in sorted(PYTHON.glob("check_*.py")):
                    with check(f"Python, {script.name}, {count} nodes, engine {engine}"):
                        ask([python, "-B", script], addresses, cwd=PYTHON)
                for script in sorted(NODE.glob("check_*.js")):
                    with check(f"Node.js, {script.name}, {count} nodes, engine {engine}"):
                        ask(["node", script], addresses, cwd=NODE, env={"NODE_PATH": str(modules)})
        # Start the nodes separately, as users of the original Go version did.
        for client, argv, options in (
            ("Python", [python, "-B", PYTHON / "join_original.py"], {"cwd": PYTHON}),
            ("Node.js", ["node", NODE / "join_original.js"], {"cwd": NODE, "env": {"NODE_PATH": str(modules)}}),
        ):
            with live_node(*settings, name="one") as one, live_node(*settings, name="another") as another:
                with check(f"{client}, the legacy Join and Leave merge two nodes and separate them again, engine {engine}"):
                    ask(argv, [one.address, another.address], **options)
    with live_node() as node, tempfile.TemporaryDirectory(prefix="rushkv-protoset-") as scratch:
        with check("a client with only the descriptor set of make proto reads and writes"):
            descriptors = pathlib.Path(scratch) / "rushkv.pb"
            run(["sh", "-c", '"$0" --generate protoset > "$1"', binary("rushkv"), descriptors])
            run([python, "-B", REPO / "tests/system/protoset.py", descriptors, node.address], timeout=60)
        with check("examples/cli_demo.sh runs to its end and leaves no keys"):
            env = {"RUSHKV_CLI": str(binary("rushkv-cli"))}
            note(f"{len(run([REPO / 'examples/cli_demo.sh', node.address], env=env, timeout=120).stdout)} characters")
            left = node.cli("scan", "--keys-only", "-o", "plain").stdout
            if left.strip():
                raise Failed(left)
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
