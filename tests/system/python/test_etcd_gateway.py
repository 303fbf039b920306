"""Unchanged programs that need etcd use gateways, and operators install, restore and move them."""

import contextlib
import json
import pathlib
import shutil

import pytest

from etcd_clients import applications
from etcd_clients.applications import NO_PROXY, eventually
from harness import (
    REPO,
    EtcdGateway,
    SecuredCluster,
    background,
    binary,
    conda_environment,
    ctl,
    free_port,
    node_modules,
    poll,
    run,
)
from harness.etcd_gateway import gateway_program

CLIENTS = pathlib.Path(__file__).parent / "etcd_clients"
PACKAGES = REPO / "target/gateways/packages"


def etcdctl(url, *words, **options):
    return run([conda_environment("etcd") / "bin/etcdctl", f"--endpoints={url}", *words], env=NO_PROXY, **options)


def revision_of(gateway):
    return json.loads(etcdctl(gateway.url, "get", "none", "--write-out=json").stdout)["header"]["revision"]


def url_for(cluster, namespace):
    return cluster.add_user(namespace, f"read,write etcd/{{{namespace}}}/*")["url"]


@pytest.fixture
def gateway(node):
    with EtcdGateway(node.address, "test") as gateway:
        yield gateway


@pytest.fixture
def backups(scratch, monkeypatch):
    ctl("backup", "generate-key", scratch / "backup.key")
    monkeypatch.setenv("RUSHKV_BACKUP_KEY_FILE", str(scratch / "backup.key"))
    return scratch / "backups"


def replace_with_restored(cluster, backups):
    cluster.kill_all()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        node.settings.append("cluster.await_restore=true")
        node.start()
    poll("the cluster awaits a restore", lambda: "AWAITS_RESTORE" in cluster.ctl("status", ok=None).stdout, 120, 0.5)
    cluster.wait_for("restore", str(backups))


def test_three_applications_share_a_cluster_and_survive_its_faults(scratch, monkeypatch, backups):
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(SecuredCluster(3, "cluster.partitions=4"))
        gateways = {}
        for name in ("kubernetes", "patroni", "vault"):
            url = url_for(cluster, name)
            gateways[name] = [stack.enter_context(EtcdGateway(url, name)) for _ in range(2)]
        running = {
            "kubernetes": stack.enter_context(applications.kubernetes(scratch, gateways["kubernetes"], monkeypatch)),
            "patroni": stack.enter_context(applications.patroni(scratch, gateways["patroni"])),
            "vault": stack.enter_context(applications.vault(scratch, gateways["vault"])),
        }
        written = []

        def write_and_check(word):
            written.append(word)
            for name, application in running.items():
                eventually(f"{name} writes {word}", lambda: application.write(word))
                eventually(f"{name} has {written}", lambda: all(map(application.has, written)))

        write_and_check("start")
        # Each node leads the partition of some namespace at some time.
        for node in cluster.nodes:
            node.kill()
            write_and_check(f"without-{node.name}")
            node.start()
            node.await_ready()
            cluster.wait_for("cluster", "health")
        for at in range(2):
            for pair in gateways.values():
                pair[at].kill()
            write_and_check(f"without-gateway{at}")
            for pair in gateways.values():
                pair[at].start()
                pair[at].await_ready()

        cluster.ctl("backup", "create", backups)
        write_and_check("lost")
        written.remove("lost")
        revisions = {name: revision_of(pair[0]) for name, pair in gateways.items()}
        replace_with_restored(cluster, backups)
        # No gateway and no application is restarted.
        write_and_check("restored")
        for name, application in running.items():
            eventually(f"{name} notices what was lost", lambda: not application.has("lost"))
            assert revision_of(gateways[name][0]) > revisions[name] + 1_000_000
        running["patroni"].switch_over()


def test_a_token_only_opens_its_namespace():
    with SecuredCluster(1) as cluster:
        argv = [gateway_program(), "--namespace=theirs", f"--listen-client-urls=http://127.0.0.1:{free_port()}"]
        refused = run(argv, env={"RUSHKV_URL": url_for(cluster, "ours")}, ok=(1,))
        assert "read,write etcd/{theirs}/*" in refused.stderr


def test_one_namespace_is_restored(scratch, backups):
    with SecuredCluster(1) as cluster:
        url = url_for(cluster, "shop")
        with EtcdGateway(url, "shop") as gateway:
            etcdctl(gateway.url, "put", "k", "saved")
            cluster.ctl("backup", "create", backups)
            etcdctl(gateway.url, "put", "k", "lost")
            gateway.kill()

            cluster.cli("delete", "--prefix", "etcd/{shop}/", "--yes")
            cluster.ctl("restore", backups, "--prefix", "etcd/{shop}/")
            run([gateway_program(), "adopt", "--namespace=shop"], env={"RUSHKV_URL": url})
            gateway.start()
            gateway.await_ready()
            assert etcdctl(gateway.url, "get", "k", "--print-value-only").stdout == "saved\n"
            assert revision_of(gateway) > 3


def test_the_data_moves_in_from_etcd(scratch, gateway):
    programs, old = conda_environment("etcd") / "bin", f"http://127.0.0.1:{free_port()}"
    flags = [f"--listen-client-urls={old}", f"--advertise-client-urls={old}", f"--data-dir={scratch / 'etcd'}"]
    with background(programs / "etcd", *flags, f"--listen-peer-urls=http://127.0.0.1:{free_port()}"):
        for number in range(20):
            eventually("etcd takes a key", lambda: etcdctl(old, "put", f"/app/{number}", str(number)))
        with background(programs / "etcdctl", f"--endpoints={old}", "make-mirror", gateway.url, **NO_PROXY):
            everything = ["get", "", "--prefix"]
            want = etcdctl(old, *everything).stdout
            poll("the mirror is complete", lambda: etcdctl(gateway.url, *everything).stdout == want, 60)


def test_etcdctl_checks_the_health_and_deletes_100_000_keys(gateway):
    etcdctl(gateway.url, "endpoint", "health")
    for first in range(0, 100_000, 125):
        puts = "".join(f"put many/{number} value\n" for number in range(first, first + 125))
        etcdctl(gateway.url, "txn", stdin=f"\n{puts}\n\n")
    deleted = etcdctl(gateway.url, "--command-timeout=5m", "del", "--prefix", "many/", timeout=300)
    assert deleted.stdout == "100000\n"


def test_the_client_for_node(gateway):
    variables = {**NO_PROXY, "NODE_PATH": str(node_modules(CLIENTS / "node"))}
    run(["node", CLIENTS / "node/main.js", gateway.url], env=variables)


def test_jetcd(scratch, gateway):
    java = shutil.which("mvn") or conda_environment("maven") / "bin/mvn"
    listing = ["--batch-mode", "--quiet", "dependency:build-classpath", f"-Dmdep.outputFile={scratch / 'classes'}"]
    run([java, "--file", CLIENTS / "java/pom.xml", *listing], timeout=900)
    run(["java", "-cp", (scratch / "classes").read_text(), CLIENTS / "java/Main.java", gateway.url], timeout=120)


@pytest.fixture(scope="module")
def packages():
    shutil.rmtree(PACKAGES, ignore_errors=True)
    run(["make", "etcd-packages"], timeout=1800)
    return PACKAGES


def test_the_service(packages, machine):
    unit = "rushkv-etcd@app"
    machine.copy_in(next(packages.glob("*.deb")), "/root/gateway.deb")
    machine.copy_in(binary("rushkv"), "/usr/local/bin/rushkv")
    machine.run(["chmod", "+x", "/usr/local/bin/rushkv"])
    machine.run(["dpkg", "--install", "/root/gateway.deb"])
    machine.run(["cp", "/usr/share/doc/rushkv-etcd/example.toml", "/etc/rushkv-etcd/app.toml"])
    machine.run(["runuser", "--user=nobody", "--", "cat", "/etc/rushkv-etcd/app.toml"], ok=(1,))

    def await_health():
        poll("the gateway is healthy", lambda: machine.http("http://127.0.0.1:2379/health")[0] == 200, 120)

    # The gateway waits for its cluster.
    assert machine.run(["systemctl", "enable", "--now", unit], ok=None).returncode == 0, machine.journal(unit)
    machine.run(
        ["systemd-run", "/usr/local/bin/rushkv", "-id=node1", "-addr=127.0.0.1", "-port=8080", "-data=/var/lib/node1"]
    )
    await_health()
    assert 'rushkv_etcd_ready{etcd_namespace="app"} 1' in machine.http("http://127.0.0.1:2379/metrics")[1]

    for restart in (["systemctl", "kill", "--signal=KILL", unit], ["dpkg", "--install", "/root/gateway.deb"]):
        before = machine.show(unit, "MainPID")["MainPID"]
        machine.run(restart)
        poll("the gateway restarts", lambda: machine.show(unit, "MainPID")["MainPID"] not in (before, "0"), 60)
        await_health()

    machine.put("/etc/rushkv-etcd/open.toml", 'listen-client-urls = ["http://0.0.0.0:2380"]\n')
    machine.run(["systemctl", "start", "rushkv-etcd@open"], ok=(1,))
    assert machine.show("rushkv-etcd@open", "ActiveState")["ActiveState"] == "failed"

    machine.run(["dpkg", "--remove", "rushkv-etcd"])
    assert machine.show(unit, "ActiveState")["ActiveState"] == "inactive"
    assert machine.exists("/etc/rushkv-etcd/app.toml")


def test_the_image(packages, scratch, node, as_root):
    prebuilt = scratch / "context/prebuilt" / run(["dpkg", "--print-architecture"]).stdout.strip()
    prebuilt.mkdir(parents=True)
    run(["tar", "--extract", "--strip-components=1", "--file", next(packages.glob("*.tar.gz"))], cwd=prebuilt)
    buildah = ["buildah", "--storage-driver=vfs", "--root", scratch / "store", "--runroot", scratch / "run"]
    dockerfile = REPO / "gateways/etcd/packaging/Dockerfile"
    run([*buildah, "bud", "--isolation=chroot", "--file", dockerfile, "--tag", "gateway", scratch / "context"])
    container = run([*buildah, "from", "gateway"]).stdout.strip()
    (program,) = json.loads(run([*buildah, "inspect", "--type=image", "gateway"]).stdout)["OCIv1"]["config"][
        "Entrypoint"
    ]
    with EtcdGateway(node.address, "default"):
        inside = [*buildah, "run", "--isolation=chroot", container, program]
        assert "is complete" in run([*inside, "adopt", f"--rushkv-url={node.address}"]).stdout
