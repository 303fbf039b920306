"""Each application is a context manager that takes a directory and its gateways. It yields an object that can `write` a name, and say
whether it `has` one. Both raise `Failed` while the application does not work."""

import contextlib
import json
import subprocess
import types

from harness import WAIT_MAX, Failed, conda_environment, free_port, poll, python_environment, run
from harness.control_plane import PACKAGES, control_plane

NO_PROXY = {"NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}


def eventually(what, action):
    """Repeat an action until it returns something true."""
    failures = []

    def attempt():
        try:
            return action()
        except Failed as failure:
            failures.append(failure)
            return None

    try:
        return poll(what, attempt, 3 * WAIT_MAX, 0.5)
    except Failed as error:
        raise Failed(f"{error}\n{failures[-1] if failures else ''}") from None


@contextlib.contextmanager
def daemon(argv, log):
    with open(log, "wb") as output:
        process = subprocess.Popen([str(word) for word in argv], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    except Failed as error:
        raise Failed(f"{error}\n{log}:\n{log.read_text()[-3000:]}") from None
    finally:
        # Patroni has to stop PostgreSQL.
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(WAIT_MAX)
        process.kill()


@contextlib.contextmanager
def kubernetes(scratch, gateways, monkeypatch):
    """A name is a deployment. It only counts once the controllers have seen it in their watches, and have created its replica set."""
    monkeypatch.setenv("PATH", str(conda_environment(*PACKAGES) / "bin"), prepend=":")
    monkeypatch.setenv("KUBECONFIG", str(scratch / "kubeconfig"))

    def kubectl(*words, **options):
        return run(["kubectl", "--request-timeout=20s", *words], env=NO_PROXY, **options)

    def has(name):
        return bool(kubectl("get", "replicasets", f"--selector=app={name}", "--output=name").stdout)

    def write(name):
        # An earlier attempt may have created it.
        kubectl("create", "deployment", name, "--image=none", ok=None)
        return has(name)

    with control_plane(scratch, ",".join(gateway.url for gateway in gateways)):
        yield types.SimpleNamespace(write=write, has=has)


@contextlib.contextmanager
def vault(scratch, gateways):
    """A name is a secret."""
    program, address = conda_environment("vault") / "bin/vault", f"127.0.0.1:{free_port()}"
    storage = {"address": ",".join(gateway.url for gateway in gateways), "etcd_api": "v3", "ha_enabled": "true"}
    settings = {
        "storage": {"etcd": storage},
        "listener": {"tcp": {"address": address, "cluster_address": f"127.0.0.1:{free_port()}", "tls_disable": True}},
        "api_addr": f"http://{address}",
        "disable_mlock": True,
        "disable_cache": True,
    }
    (scratch / "vault.json").write_text(json.dumps(settings))
    variables = {**NO_PROXY, "VAULT_ADDR": f"http://{address}", "VAULT_FORMAT": "json"}

    def command(*words, **options):
        return run([program, *words], env=variables, timeout=90, **options)

    with daemon([program, "server", f"-config={scratch / 'vault.json'}"], scratch / "vault.log"):
        initialize = ["operator", "init", "-key-shares=1", "-key-threshold=1"]
        keys = json.loads(eventually("Vault starts", lambda: command(*initialize)).stdout)
        variables["VAULT_TOKEN"] = keys["root_token"]
        command("operator", "unseal", keys["unseal_keys_b64"][0])
        eventually("Vault is active", lambda: command("secrets", "enable", "kv"))
        yield types.SimpleNamespace(
            write=lambda name: command("kv", "put", f"kv/{name}", "password=secret"),
            has=lambda name: name in json.loads(command("kv", "list", "kv").stdout),
        )


@contextlib.contextmanager
def patroni(scratch, gateways):
    """A name is a key in the configuration of the cluster. It only counts if one of the two members is the primary, and the other
    one streams from it."""
    programs = python_environment("patroni[etcd3,psycopg2-binary]==4.1.0") / "bin"
    postgres = conda_environment("postgresql") / "bin"

    def start(name):
        api, database = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        account = {"username": "postgres", "password": "test"}
        settings = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": [gateway.address for gateway in gateways]},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 8}},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "bin_dir": str(postgres),
                "data_dir": str(scratch / name),
                "pgpass": str(scratch / f"{name}.pgpass"),
                "parameters": {"unix_socket_directories": str(scratch)},
                "authentication": {"superuser": account, "replication": account},
            },
            "watchdog": {"mode": "off"},
        }
        (scratch / f"{name}.yml").write_text(json.dumps(settings))
        # PostgreSQL refuses to run as root.
        as_user = ["unshare", "--user", "--map-user=65534", "--map-group=65534"]
        return daemon([*as_user, programs / "patroni", scratch / f"{name}.yml"], scratch / f"{name}.log")

    def command(*words):
        return run([programs / "patronictl", "-c", scratch / "one.yml", *words], env=NO_PROXY, timeout=90).stdout

    def primary():
        members = json.loads(command("list", "--format=json") or "[]")
        if sorted(member["State"] for member in members) != ["running", "streaming"]:
            raise Failed(f"the members are {members}")
        leaders = [member["Member"] for member in members if member["Role"] == "Leader"]
        if not leaders:
            raise Failed(f"no member leads: {members}")
        return leaders[0]

    def switch_over():
        old = eventually("Patroni has a primary", primary)
        command("switchover", "--force", f"--leader={old}", f"--candidate={'one' if old == 'two' else 'two'}")
        eventually("the other member is the primary", lambda: primary() != old)

    with start("one"), start("two"):
        eventually("Patroni has a primary", primary)
        yield types.SimpleNamespace(
            write=lambda name: command("edit-config", "--force", f"--set={name}=yes") is not None and primary(),
            has=lambda name: primary() and name in command("show-config"),
            switch_over=switch_over,
        )
