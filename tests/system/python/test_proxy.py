"""Runs the configuration in docs/operations/proxy.md with a real nginx, in front of a secured cluster of three nodes."""

import contextlib
import gzip
import http.client
import json
import re
import ssl
import subprocess
import urllib.parse

import pytest

from harness import REPO, SecuredCluster, free_port, poll, run, temporary_directory

NAME = "kv.example.com"


def configuration(nodes, port, scratch, ca_file):
    text = re.search(r"```nginx\n(.*?)```", (REPO / "docs/operations/proxy.md").read_text(encoding="utf-8"), re.S)[1]
    for number, node in enumerate(nodes, 1):
        text = text.replace(f"10.0.0.{number}:8080", node.address)
    text = text.replace("listen 443", f"listen 127.0.0.1:{port}").replace("/etc/nginx/rushkv-ca.pem", ca_file)
    temporary = "".join(
        f"{kind}_temp_path {scratch}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    return (
        f"daemon off; user root; pid {scratch}/pid; error_log {scratch}/log; events {{}} "
        f"http {{ access_log off; {temporary} {text.replace('/etc/nginx', str(scratch))} }}"
    )


class Proxy:
    def __init__(self, port, scratch, token):
        self.port = port
        self.headers = {"Host": f"{NAME}:{port}", "Authorization": f"Bearer {token}"}
        self.context = ssl.create_default_context(cafile=scratch / f"{NAME}.pem")
        self.context.check_hostname = False

    def open(self, verb, path, body=None, headers=None):
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=30)
        connection.request(verb, f"/rushkv/{path}", body, {**self.headers, **(headers or {})})
        return connection.getresponse()

    def value(self, verb, key, body=None, headers=None):
        return self.open(verb, "v1/value?" + urllib.parse.urlencode({"key": key}), body, headers)

    def is_up(self):
        with contextlib.suppress(OSError):
            return self.open("GET", "").status == 200

    def watch_until_synced(self, position):
        """Return the messages, and the position after them."""
        messages = []
        with self.open("GET", "v1/watch?prefix=watched/", headers={"Last-Event-ID": position}) as response:
            assert response.status == 200, response.read()
            for line in response:
                field, _, text = line.decode().rstrip("\n").partition(": ")
                if field == "data":
                    messages.append(json.loads(text))
                elif field == "id" and messages[-1].get("synced"):
                    return messages, text
        raise AssertionError(f"the watch has ended: {messages[-1:]}")


@contextlib.contextmanager
def nginx(cluster, edit=lambda text: text):
    with temporary_directory() as scratch:
        port = free_port()
        run(
            [
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-subj",
                f"/CN={NAME}",
                "-keyout",
                scratch / f"{NAME}.key",
                "-out",
                scratch / f"{NAME}.pem",
            ]
        )
        (scratch / "nginx.conf").write_text(
            edit(configuration(cluster.nodes, port, scratch, str(cluster.ca_file))), encoding="utf-8"
        )
        proxy = Proxy(port, scratch, cluster.token)
        with subprocess.Popen(["nginx", "-e", scratch / "log", "-c", scratch / "nginx.conf"]) as process:
            try:
                poll("nginx serves the console", proxy.is_up, 20)
                yield proxy
            finally:
                process.terminate()
                print((scratch / "log").read_text(errors="replace")[-2000:], end="")


@pytest.fixture(scope="module")
def proxy():
    with SecuredCluster(3, "cluster.partitions=4", f"tls.names={NAME}") as cluster, nginx(cluster) as proxy:
        yield proxy


def test_keys_survive(proxy):
    keys = [b"config/admin", b"session/../config/admin", b"..", b"a//b", b"a/./b/", b"a b+%2F#?&;\\", b"\xff" * 4096]
    for number, key in enumerate(keys):
        assert proxy.value("PUT", key, str(number), {"If-None-Match": "*"}).status == 200, key
    assert [proxy.value("GET", key).read() for key in keys] == [b"%d" % number for number in range(len(keys))]


def test_etags_survive(proxy):
    assert proxy.value("PUT", "large", b"x" * 2**20).status == 200
    read = proxy.value("GET", "large", headers={"Accept-Encoding": "gzip"})
    etag = read.headers["ETag"]
    assert gzip.decompress(read.read()) == b"x" * 2**20 and etag.startswith("W/"), etag
    assert proxy.value("GET", "large", headers={"If-None-Match": etag}).status == 304
    assert [proxy.value("PUT", "large", "y", {"If-Match": etag}).status for _ in range(2)] == [200, 412]


def test_the_console_loads(proxy):
    for path in re.findall(r'(?:href|src)="([^"]*)"', proxy.open("GET", "").read().decode()):
        assert not path.startswith("/") and proxy.open("GET", path).status == 200, path
    origin = {"Origin": f"https://{proxy.headers['Host']}"}
    assert proxy.open("POST", "v1/rpc/Cluster/Identify", headers=origin).status == 200
    assert proxy.open("POST", "v1/rpc/Cluster/Identify", headers={"Origin": "https://evil.example"}).status == 403


def test_no_request_fails_while_each_node_is_stopped_in_turn():
    with SecuredCluster(3, f"tls.names={NAME}") as cluster:
        for turn, node in enumerate(cluster.nodes):
            # A new nginx has not begun to avoid any node.
            with nginx(cluster) as proxy:
                cluster.wait_for("cluster", "restart-check")
                node.stop()
                for number in range(6):
                    assert json.load(proxy.open("POST", f"v1/add?key=n{turn}"))["value"] == number + 1
                    assert proxy.value("PUT", "a/../b", f"{turn}/{number}").status == 200
                    assert proxy.value("GET", "a/../b").read().decode() == f"{turn}/{number}"
            node.start()
            node.await_ready()


def test_a_watch_of_512_partitions_resumes_with_the_default_limits_of_nginx():
    def with_defaults(text):
        return re.sub(r"server 10\.0\.0\..*|large_client_header_buffers.*", "", text)

    with (
        SecuredCluster(1, f"tls.names={NAME}", "cluster.partitions=512") as cluster,
        nginx(cluster, with_defaults) as proxy,
    ):
        _, position = proxy.watch_until_synced("")
        assert proxy.value("PUT", "watched/a", "1").status == 200
        messages, _ = proxy.watch_until_synced(position)
        assert not any(message.get("reset") for message in messages)
        assert [event["record"]["key"] for message in messages for event in message["events"]] == ["watched/a"]
