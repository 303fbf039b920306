"""Traefik, CoreDNS and SeaweedFS do their ordinary work on a gateway. Each logs in with a password, and outlives a kill of the gateway."""

import concurrent.futures
import contextlib
import json
import pathlib
import sys

import pytest

from etcd_clients.applications import NO_PROXY, daemon, eventually
from harness import EtcdGateway, SecuredCluster, conda_environment, free_port, python_environment, run

RESOLVE = """
import sys, dns.message, dns.query, dns.rcode
answer = dns.query.udp(dns.message.make_query(sys.argv[2], "A"), "127.0.0.1", port=int(sys.argv[1]), timeout=10)
print(dns.rcode.to_text(answer.rcode()), *sorted(record.address for records in answer.answer for record in records))
"""


@pytest.fixture
def cluster():
    with SecuredCluster(1) as cluster:
        yield cluster


@pytest.fixture
def url(cluster):
    return cluster.add_user("gateway", "read,write etcd/{test}/*")["url"]


@pytest.fixture
def gateway(url):
    with EtcdGateway(url, "test", "--require-login") as gateway:
        assert status("--json", '{"key": "YQ=="}', f"{gateway.url}/v3/kv/range") in (400, 401)
        yield gateway


@pytest.fixture
def etcdctl(url):
    """It has a second gateway, so it can change keys while that of the program is down."""
    program = conda_environment("etcd") / "bin/etcdctl"
    with EtcdGateway(url, "test") as other:
        yield lambda *words: run([program, f"--endpoints={other.url}", *words], env=NO_PROXY).stdout


@contextlib.contextmanager
def killed(gateway):
    gateway.kill()
    yield
    gateway.start()
    gateway.await_ready()


def curl(*words):
    return run(["curl", "--silent", "--show-error", "--max-time", "50", *words], env=NO_PROXY).stdout


def status(*words):
    return int(curl("--output", "/dev/null", "--write-out", "%{http_code}", *words))


def test_traefik_follows_its_routes(scratch, cluster, gateway, etcdctl):
    address, backend_port = f"127.0.0.1:{free_port()}", free_port()
    (scratch / "site").mkdir()
    (scratch / "site/index.html").write_text("hello")
    backend = [sys.executable, "-m", "http.server", "--bind=127.0.0.1", f"--directory={scratch / 'site'}", backend_port]
    traefik = [
        conda_environment("traefik") / "bin/traefik",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--entrypoints.web.address={address}",
        f"--providers.etcd.endpoints={gateway.address}",
        "--providers.etcd.username=traefik",
        f"--providers.etcd.password={cluster.add_user('traefik', 'read etcd/{test}/*')['token']}",
    ]

    def route(router, host):
        etcdctl("put", f"traefik/http/routers/{router}/service", "site")
        etcdctl("put", f"traefik/http/routers/{router}/rule", f"Host(`{host}`)")

    def await_hosts(*hosts):
        want = {host: "hello" if host in hosts else "404 page not found\n" for host in ("a", "b", "c", "d")}
        eventually(
            f"Traefik serves {hosts}", lambda: {host: curl("-H", f"Host: {host}", address) for host in want} == want
        )

    etcdctl("put", "traefik/http/services/site/loadbalancer/servers/0/url", f"http://127.0.0.1:{backend_port}")
    route("one", "a")
    with daemon(backend, scratch / "backend.log"), daemon(traefik, scratch / "traefik.log"):
        await_hosts("a")
        route("two", "b")
        await_hosts("a", "b")
        with killed(gateway):
            etcdctl("del", "--prefix", "traefik/http/routers/one/")
            route("two", "c")
            await_hosts("a", "b")
        # No further change prompts Traefik, so it has to learn of those that it has missed.
        await_hosts("c")
        route("three", "d")
        await_hosts("c", "d")
        etcdctl("del", "--prefix", "traefik/http/routers/two/")
        await_hosts("d")


def test_coredns_answers_from_its_records(scratch, cluster, gateway, etcdctl):
    port, python = free_port(), python_environment("dnspython") / "bin/python"
    (scratch / "Corefile").write_text(f"""
        shop.test:{port} {{
            bind 127.0.0.1
            errors
            etcd {{
                endpoint {gateway.url}
                credentials coredns {cluster.add_user("coredns", "read etcd/{test}/*")["token"]}
            }}
        }}
    """)

    def record(name, host):
        etcdctl("put", f"/skydns/test/shop/{name}", json.dumps({"host": host}))

    def resolve(name):
        return run([python, "-c", RESOLVE, port, f"{name}.shop.test"]).stdout.strip()

    record("web/one", "127.0.0.11")
    coredns = [conda_environment("coredns") / "bin/coredns", f"-conf={scratch / 'Corefile'}"]
    with daemon(coredns, scratch / "coredns.log"):
        eventually("CoreDNS answers", lambda: resolve("web") == "NOERROR 127.0.0.11")
        # CoreDNS reads for each query, so it has to see each change at once.
        record("web/two", "127.0.0.12")
        assert resolve("web") == "NOERROR 127.0.0.11 127.0.0.12"
        assert resolve("two.web") == "NOERROR 127.0.0.12"
        with killed(gateway):
            etcdctl("del", "/skydns/test/shop/web/one")
            assert resolve("web") == "SERVFAIL"
        eventually("CoreDNS answers again", lambda: resolve("web") == "NOERROR 127.0.0.12")
        record("web/two", "127.0.0.13")
        assert resolve("web") == "NOERROR 127.0.0.13"
        etcdctl("del", "--prefix", "/skydns/test/shop/web/")
        assert resolve("web") == "NXDOMAIN"

        # A service registers itself with a lease, and then dies.
        lease = json.loads(etcdctl("lease", "grant", "10", "--write-out=json"))["ID"]
        etcdctl("put", f"--lease={lease:x}", "/skydns/test/shop/job", json.dumps({"host": "127.0.0.14"}))
        assert resolve("job") == "NOERROR 127.0.0.14"
        eventually("the record ends with its lease", lambda: resolve("job") == "NXDOMAIN")


def test_seaweedfs_keeps_its_directories(request, scratch, cluster, gateway, etcdctl):
    ports = {f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer") for kind in ("", ".grpc")}
    filer = f"http://127.0.0.1:{ports['filer.port']}"
    # SeaweedFS leaves this socket behind, and has no setting for it.
    socket = pathlib.Path(f"/tmp/seaweedfs-filer-grpc-{ports['filer.port.grpc']}.sock")
    request.addfinalizer(lambda: socket.unlink(missing_ok=True))
    (scratch / "filer.toml").write_text(f"""
        [etcd]
        enabled = true
        servers = "{gateway.address}"
        username = "seaweedfs"
        password = "{cluster.add_user("seaweedfs", "read,write etcd/{test}/*")["token"]}"
        key_prefix = "seaweedfs."
    """)
    weed = [
        conda_environment("seaweedfs") / "bin/weed",
        f"-config_dir={scratch}",
        f"-logdir={scratch}",
        "server",
        "-ip=127.0.0.1",
        f"-dir={scratch}",
        "-master.telemetry=false",
        "-volume.preStopSeconds=0",
        "-filer",
        f"-filer.localSocket={scratch / 'filer.sock'}",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]

    def upload(path, text):
        return status("--form", f"file={text};filename=upload", f"{filer}/{path}") == 201

    def listing(directory, query=""):
        page = json.loads(curl("--fail", "-H", "Accept: application/json", f"{filer}/{directory}/?{query}"))
        return [entry["FullPath"].removeprefix(f"/{directory}/") for entry in page["Entries"] or []]

    names = [f"{number:02}" for number in range(30)]
    with daemon(weed, scratch / "weed.log"):
        eventually("SeaweedFS takes a file", lambda: upload("notes/today", "old"))
        assert all(upload(f"photos/{name}", name) for name in names)
        assert listing("photos") == names
        assert listing("photos", "lastFileName=09&limit=5") == names[10:15]
        assert status("-X", "DELETE", f"{filer}/photos/00") == 204
        with concurrent.futures.ThreadPoolExecutor() as pool, killed(gateway):
            # SeaweedFS waits for its store without a deadline.
            replaced = pool.submit(upload, "notes/today", "new")
            with pytest.raises(TimeoutError):
                replaced.result(timeout=2)
        assert replaced.result()
        assert curl(f"{filer}/notes/today") == "new"
        assert status("-X", "POST", f"{filer}/album?mv.from=/photos") == 204
        assert status(f"{filer}/photos/17") == 404
        assert listing("album") == names[1:]
        assert curl(f"{filer}/album/17") == "17"

        assert etcdctl("get", "--prefix", "--keys-only", "seaweedfs./album")
        assert status("-X", "DELETE", f"{filer}/album?recursive=true") == 204
        assert status(f"{filer}/album/17") == 404
        assert not etcdctl("get", "--prefix", "--keys-only", "seaweedfs./album")
