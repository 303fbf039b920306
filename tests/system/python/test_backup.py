"""Backups as an operator uses them: to real S3 servers and to directories, with everything that can go wrong."""

import base64
import contextlib
import datetime
import functools
import http.client
import http.server
import json
import os
import pathlib
import shutil
import signal
import socket
import socketserver
import ssl
import tempfile
import threading
import time

import pytest

from harness import REPO, background, binary, conda_environment, free_port, poll, run, single_node

USER, PASSWORD = "tester", "not-a-secret"


@functools.cache
def tool_with_s3():
    """Return the tool under test, or a build of it with S3 if it has none."""
    if "does not support S3" not in run([binary("rushkvctl"), "backup", "list", "s3://"], ok=None).stderr:
        return binary("rushkvctl")
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target")) / "s3"
    build = ["build", "--locked", "--package", "rushkv-tools", "--bin", "rushkvctl", "--features", "s3"]
    run([os.environ.get("CARGO", "cargo"), *build, "--target-dir", target], timeout=1500)
    return target / "debug/rushkvctl"


def ctl(*words, **options):
    return run([tool_with_s3(), *words], timeout=120, **options)


def data(*words, **options):
    return json.loads(ctl("-o", "json", *words, **options).stdout)


def fails(text, *words, **options):
    done = ctl(*words, ok=range(1, 10), **options)
    assert text in done.stderr, done.stderr


def states(url):
    return [row["state"] for row in data("backup", "list", url)]


@contextlib.contextmanager
def s3(kind, root, monkeypatch):
    address = f"127.0.0.1:{free_port()}"
    (root / "bucket").mkdir(parents=True)
    argv = {
        "minio": ["server", root, "--address", address],
        "rclone": ["serve", "s3", root, "--addr", address, "--auth-key", f"{USER},{PASSWORD}"],
    }
    variables = dict(
        AWS_ENDPOINT_URL=f"http://{address}",
        AWS_ACCESS_KEY_ID=USER,
        AWS_SECRET_ACCESS_KEY=PASSWORD,
        NO_PROXY="127.0.0.1,localhost",
    )
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    program = conda_environment("minio-server", "rclone") / "bin" / kind
    with background(
        program,
        *argv[kind],
        MINIO_ROOT_USER=USER,
        MINIO_ROOT_PASSWORD=PASSWORD,
        MINIO_UPDATE="off",
        MINIO_BROWSER="off",
    ) as server:
        poll(f"{kind} serves", lambda: ctl("backup", "list", "s3://bucket", ok=None).returncode == 0, 60)
        yield server


@pytest.fixture
def minio(scratch, monkeypatch):
    with s3("minio", scratch / "minio", monkeypatch) as server:
        yield server


@pytest.fixture
def rclone(scratch, monkeypatch):
    """This server silently overwrites on "put if absent"."""
    with s3("rclone", scratch / "rclone", monkeypatch) as server:
        yield server


@pytest.fixture
def target(scratch, as_root):
    """A small file system."""
    run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=8m", "tmpfs", scratch / "small"])
    yield scratch / "small"
    run(["umount", scratch / "small"])


@pytest.fixture(autouse=True)
def backup_key(scratch, monkeypatch):
    ctl("backup", "generate-key", scratch / "backup.key")
    monkeypatch.setenv("RUSHKV_BACKUP_KEY_FILE", str(scratch / "backup.key"))


def test_a_disaster(subtests, minio, scratch):
    secret, port, url = scratch / "secret", free_port(), "s3://bucket/disaster"
    ctl("secret", "generate", secret)

    @contextlib.contextmanager
    def cluster():
        with single_node(f"security.secret_file={secret}", port=port) as node:
            yield ["-s", node.socket]

    def user(name, rule):
        return {"RUSHKV_URL": data(*root, "user", "add", name, "--allow", rule)["url"]}

    def cli(*words, **options):
        return run([binary("rushkv-cli"), *words], **{"env": app, **options}).stdout.strip()

    token = ["lock", "l", "--", "printenv", "RUSHKV_FENCING_TOKEN"]

    # A backup needs its own rule and valid credentials, and the cluster knows of it.
    with cluster() as root:
        app, saver, former = user("app", "read,write *"), user("saver", "backup"), user("former", "read *")
        fails("may not make backups", "backup", "create", url, env=app)
        fails("AWS_SECRET_ACCESS_KEY", "backup", "create", url, env={**saver, "AWS_SECRET_ACCESS_KEY": "wrong"})
        ctl(*root, "cluster", "set", "replace_after=17m", "--yes")
        cli("put", "long", "v", "--ttl", "1h")
        cli("put", "short", "v", "--ttl", "8s")
        at = data("backup", "create", url, env=saver)["point"]
        assert data(*root, "status")["backup_at"]
        fails("is not empty", *root, "restore", url)
        time.sleep(8)
        ctl(*root, "user", "remove", "former")
        cli("put", "later", "v")
        ctl("backup", "create", url, env=saver)
        old_token = int(cli(*token))

    with cluster() as root:
        with subtests.test("the empty cluster after a disaster can't use the target"):
            for words in (["create"], ["run"], ["prune", "--keep", "1s"]):
                fails("has backups of cluster", *root, "backup", *words, url)
            assert states(url) == ["complete", "complete"]
        with subtests.test("after a restore, old URLs work, fencing tokens rise, and the target can be taken over"):
            fails("may not write", "restore", url, env=user("operator", "admin"))
            user("app", "monitor")
            fails("the user app exists already", *root, "restore", url)
            ctl(*root, "user", "remove", "app")
            for flags in (["--dry-run"], []):
                restored = data(*root, "restore", url, "--at", at, *flags)
                assert {
                    "point": at,
                    "key_count": 1,
                    "expired": 1,
                    "users": ["app", "saver"],
                    "administrators": [],
                }.items() <= restored.items()
            assert cli("scan", "--keys-only") == "long" and 3400 < int(cli("ttl", "long").rstrip("s")) <= 3592
            assert int(cli(*token)) > old_token and "17m" in ctl(*root, "cluster", "settings").stdout
            cli("get", "long", env=former, ok=range(1, 7))
            fails("--take-over", "backup", "create", url, env=saver)
            ctl("backup", "create", url, "--take-over", env=saver)
            assert len(data("backup", "prune", url, "--keep", "1ms", "--dry-run", env=saver)) == 2
    with single_node() as node, subtests.test("--keep-ttl brings expired keys back, and a missing secret is refused"):
        fails("--insecure", "-s", node.address, "restore", url)
        ctl("-s", node.address, "restore", url, "--at", at, "--keep-ttl", "--insecure")
        node.cli("get", "short")
        poll("the key expires", lambda: node.cli("get", "short", ok=(0, 3)).returncode, 30)
    with subtests.test("two restores of the same backup of a restored cluster use different revisions"):
        revisions = []
        for _ in range(2):
            with single_node() as node:
                ctl("-s", node.address, "restore", "s3://bucket/disaster", "--insecure")
                revisions.append(json.loads(node.cli("-o", "json", "put", "k", "v").stdout)["revision"])
        assert revisions[1] > revisions[0] + 100_000, revisions


def test_two_providers_with_the_same_bucket(scratch, monkeypatch, node):
    for site in ("first", "second"):
        with s3("rclone", scratch / site, monkeypatch):
            ctl("-s", node.address, "backup", "create", "s3://bucket")
            assert states("s3://bucket") == ["complete"]


def test_a_bucket_keeps_its_backups_under_another_endpoint(scratch, monkeypatch, node):
    with s3("rclone", scratch / "site", monkeypatch):
        ctl("-s", node.address, "backup", "create", "s3://bucket")
        monkeypatch.setenv("AWS_ENDPOINT_URL", os.environ["AWS_ENDPOINT_URL"].replace("127.0.0.1", "localhost"))
        ctl("-s", node.address, "backup", "create", "s3://bucket")
        assert states("s3://bucket").count("complete") == 2
        ctl("backup", "verify", "s3://bucket")


def test_a_slow_target(subtests, minio):
    url = "s3://bucket/slow"
    with (
        single_node() as node,
        background(tool_with_s3(), "-s", node.address, "backup", "run", url, "--point-every=2s") as runner,
    ):
        with subtests.test("a target that hangs fills the buffer, leaves a gap, and gets a new full backup"):
            runner.says("following changes")
            minio.send_signal(signal.SIGSTOP)
            for _ in range(20):
                node.cli("bench", "put", "-c1", "-n256", "--value-size=16k", "--keep", "--reuse")
                time.sleep(0.3)
            minio.send_signal(signal.SIGCONT)
            runner.says("the buffer is full")
            poll("a gap is listed", lambda: states(url) == ["complete", "gap", "running"], 60)
            ctl("backup", "verify", url)


@contextlib.contextmanager
def listening(handle):
    """Run `handle` on a thread for each connection to a new port, and return that port."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError):
                handle(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def test_a_slow_link(subtests, minio):
    port = int(os.environ["AWS_ENDPOINT_URL"].rsplit(":", 1)[1])

    def copy(source, sink):
        with contextlib.suppress(OSError):
            while chunk := source.recv(8192):
                time.sleep(len(chunk) / 80_000)
                sink.sendall(chunk)
            sink.shutdown(socket.SHUT_WR)

    def relay(client):
        with socket.create_connection(("127.0.0.1", port)) as server:
            threading.Thread(target=copy, args=(client, server), daemon=True).start()
            copy(server, client)

    with (
        single_node() as node,
        listening(relay) as slow,
        subtests.test("a file that takes over 30 s in each direction is stored and read back"),
    ):
        records = (
            json.dumps({"key": str(it), "value_base64": base64.b64encode(os.urandom(100_000)).decode()})
            for it in range(28)
        )
        with tempfile.NamedTemporaryFile("w") as file:
            print(*records, sep="\n", file=file, flush=True)
            node.cli("import", file.name)
        ctl(
            "-s",
            node.address,
            "backup",
            "create",
            "s3://bucket/link",
            env={"AWS_ENDPOINT_URL": f"http://127.0.0.1:{slow}"},
        )
        # This reads the end of the backup ahead, while it waits for the segment.
        ctl("backup", "verify", "s3://bucket/link", env={"AWS_ENDPOINT_URL": f"http://127.0.0.1:{slow}"})


def test_an_untrusted_certificate(subtests, minio, node, scratch):
    pem = scratch / "server.pem"
    run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=localhost",
            "-keyout",
            pem,
            "-out",
            pem,
        ]
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    with (
        listening(lambda client: context.wrap_socket(client, server_side=True).close()) as port,
        subtests.test("a certificate error says so"),
    ):
        fails(
            "SSL_CERT_FILE",
            "-s",
            node.address,
            "backup",
            "create",
            "s3://bucket/tls",
            env={"AWS_ENDPOINT_URL": f"https://127.0.0.1:{port}"},
        )
    with subtests.test("a machine without CA certificates needs them only for https"):
        bare = {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": ""}
        ctl("backup", "list", "s3://bucket/tls", env=bare)
        fails(
            "ca-certificates",
            "backup",
            "list",
            "s3://bucket/tls",
            env={**bare, "AWS_ENDPOINT_URL": "https://127.0.0.1:1"},
        )


def test_runners(subtests, rclone, node):
    url, server = "s3://bucket/runs", ["-s", node.address]
    argv = [tool_with_s3(), *server, "backup", "run", url]
    with background(*argv) as first, background(*node.cli_argv("bench", "put", "-c2", "-d5m", "--keys=1000")):
        first.says("following changes")
        with subtests.test("a deleted prefix comes back as it was at most 15 s earlier"):
            for key in "abc":
                node.cli("put", f"orders/{key}", "old")
            node.cli("delete", "orders/c")
            for _ in range(40):
                node.cli("put", "orders/time", time.time())
                time.sleep(0.4)
            accident = datetime.datetime.now().astimezone()
            node.cli("delete", "--prefix", "orders/", "--yes")
            node.cli("put", "orders/b", "new")
            time.sleep(12)
            undo = [*server, "restore", url, "--at", accident.isoformat(), "--prefix", "orders/"]
            assert [data(*undo, *flags)["written"] for flags in (["--dry-run"], [], [], ["--into", "copy/"])] == [
                2,
                2,
                0,
                3,
            ]
            assert [node.cli("get", key).stdout.strip() for key in ("orders/a", "orders/b", "copy/b")] == [
                "old",
                "new",
                "old",
            ]
            assert data(*undo, "--overwrite")["written"] == 3
            print(f"{(lost := accident.timestamp() - float(node.cli('get', 'orders/time').stdout)):.1f} s were lost")
            assert lost <= 15
        with background(*argv, "--full-every=3s", "--point-every=2s", "--keep=3s") as second:
            with subtests.test(
                "a second runner stands by, takes over and prunes, and the first one harms nothing when it continues"
            ):
                second.says("standing by: ")
                first.send_signal(signal.SIGSTOP)
                second.says("following changes")
                first.send_signal(signal.SIGCONT)
                first.says("standing by: ")
                second.says("removed backup")
                for runner in (first, second):
                    runner.terminate()
                    assert runner.wait(60) == 0
                ctl("backup", "verify", url)


@pytest.mark.parametrize("needs_checksum", [True, False])
def test_a_strict_provider(minio, node, monkeypatch, needs_checksum):
    """It requires checksums, as AWS does with Object Lock, or it refuses them. It can't delete lists of objects."""
    upstream = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            has_checksum = "x-amz-checksum-sha256" in self.headers
            if self.command == "POST" or (self.command == "PUT" and has_checksum != needs_checksum):
                return self.send_error(400)
            with contextlib.closing(http.client.HTTPConnection(upstream)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    if name.lower() != "transfer-encoding":
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

        do_GET = do_PUT = do_POST = do_DELETE = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.server_port}")
        backup, url = ["-s", node.address, "backup"], "s3://bucket/strict"
        try:
            for _ in range(2):
                ctl(*backup, "create", url)
            assert len(data(*backup, "prune", url, "--keep=1ms")) == 1
            assert states(url) == ["complete"]
            ctl("backup", "verify", url)
        finally:
            proxy.shutdown()


def test_a_damaged_target(subtests, node, target):
    # A backup must not fit into the last page of the target.
    node.cli("bench", "put", "-n1000", "--keys=1000", "--keep")
    create = ["-s", node.address, "backup", "create", target]
    with subtests.test("a full target is named, and keeps its good backup"):
        node.cli("put", "key", "value")
        good = data(*create)
        (target / "filler").write_bytes(bytes(shutil.disk_usage(target).free - 4096))
        fails("No space left on device", *create)
        (target / "filler").unlink()
        assert states(target) == ["complete"]
    with (
        single_node() as new,
        subtests.test("a flipped bit and a missing file are named, and neither restore nor prune acts on them"),
    ):
        time.sleep(1)
        segment = target / data(*create)["backup"] / "000000000.data"
        flipped = bytearray(segment.read_bytes())
        flipped[len(flipped) // 2] ^= 1
        for spoil, problem in ((lambda: segment.write_bytes(flipped), "is corrupted"), (segment.unlink, "is missing")):
            spoil()
            fails(f"{segment} {problem}", "backup", "verify", target)
            fails(f"{segment} {problem}", "-s", new.address, "restore", target)
            assert data("-s", node.address, "backup", "prune", target, "--keep=1ms") == []
        assert data("-s", new.address, "restore", target, "--at", good["point"])["key_count"] == good["key_count"]
