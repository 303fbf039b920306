"""Real nodes on loopback with TLS and tokens, and the faults that they can have."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import tempfile
import threading
import time

from harness import Node, binary, free_port, poll, run

SLACK = int(os.environ.get("RUSHKV_SLACK", "1"))
WAIT_MAX = 60 * SLACK


def freeze(process):
    """Stop a process, and wait for that. On a busy machine, its threads can still answer a call after the signal was sent."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED)


class Proxy:
    """Forwards TCP connections to a port."""

    def __init__(self, target):
        self.port, self.target = free_port(), target
        self.loses_responses = self.refuses = False
        self.delay, self.starts_loss = 0, lambda: False
        self.sockets = []
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while self.listener.fileno() >= 0:
            with contextlib.suppress(OSError):
                client, _ = self.listener.accept()
                self.sockets.append(client)
                if self.refuses:
                    client.close()
                    continue
                server = socket.create_connection(("127.0.0.1", self.target))
                self.sockets.append(server)
                for source, sink in ((client, server), (server, client)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self.copy, args=(source, sink, source is server), daemon=True).start()

    def copy(self, source, sink, is_response):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if is_response:
                    time.sleep(self.delay)
                    if self.loses_responses or self.starts_loss():
                        self.loses_responses = True
                        continue
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def disconnect(self):
        sockets, self.sockets = self.sockets, []
        for each in sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def losing_responses(self, after=lambda: True):
        """Lose all responses from the first one at which `after` returns true. Requests on open connections still arrive."""
        self.starts_loss = after
        try:
            yield
        finally:
            self.starts_loss = lambda: False
            self.disconnect()
            self.loses_responses = False

    @contextlib.contextmanager
    def outage(self):
        self.refuses = True
        self.disconnect()
        try:
            yield
        finally:
            self.refuses = False

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.disconnect()


class SecuredCluster:
    """`url` is that of the user `app`, who may read and write all keys. Each node gets the settings in `config`."""

    def __init__(self, count, behind_proxy=False, config=("cluster.partitions=4",)):
        self.config = config
        self.scratch = pathlib.Path(tempfile.mkdtemp(prefix="rushkv-clients-", dir="/var/tmp"))
        self.ports = [free_port() for _ in range(count)]
        self.proxy = Proxy(self.ports[0]) if behind_proxy else None
        self.nodes, self.settings = [], []

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            run([binary("rushkvctl"), "secret", "generate", self.scratch / "secret"])
            for port in self.ports:
                self.start(port, self.ports if len(self.ports) > 1 else [])
            for node in self.nodes:
                node.await_ready()
            self.url = self.add_user("app")
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.process.kill()
            node.process.wait()
        if self.proxy:
            self.proxy.close()
        shutil.rmtree(self.scratch)

    def start(self, port, peers):
        settings = [f"security.secret_file={self.scratch / 'secret'}", *self.config]
        if peers:
            settings.append("peers=" + ",".join(f"127.0.0.1:{peer}" for peer in peers))
        if self.proxy:
            settings.append(f"advertise_addr=127.0.0.1:{self.proxy.port}")
        name = f"node{len(self.nodes) + 1}"
        (self.scratch / name).mkdir()
        self.settings.append((self.scratch / name, [word for setting in settings for word in ("--set", setting)], name, port))
        self.nodes.append(Node(*self.settings[-1]))

    def running(self):
        return [node for node in self.nodes if node.process.poll() is None]

    def ctl(self, *words):
        return run([binary("rushkvctl"), "-s", self.running()[-1].socket, "-o", "json", *words], timeout=5 * WAIT_MAX).stdout

    def cli(self, *words, **options):
        """Run rushkv-cli past the proxy."""
        return run([binary("rushkv-cli"), "-s", self.running()[-1].socket, "--timeout", f"{WAIT_MAX}s", *words], **options)

    def read(self, key):
        done = self.cli("get", key, ok=(0, 3))
        return done.stdout.removesuffix("\n") if done.returncode == 0 else None

    def add_user(self, name, rule="read,write *"):
        return json.loads(self.ctl("user", "add", name, "--allow", rule))["url"]

    def url_of(self, at):
        """Return the URL with the address of only one node."""
        return re.sub(r"@[^/]+/", f"@{self.nodes[at].address}/", self.url)

    def kill(self, at):
        self.nodes[at].process.kill()
        self.nodes[at].process.wait()

    def restart(self, at):
        self.nodes[at] = Node(*self.settings[at])

    def restart_as_planned(self, at):
        """Stop a node with SIGTERM, and wait until it serves again. It has then forgotten all request ids."""
        self.nodes[at].stop()
        self.restart(at)
        self.nodes[at].await_ready()

    @contextlib.contextmanager
    def frozen(self, *indexes):
        for at in indexes:
            freeze(self.nodes[at].process)
        try:
            yield
        finally:
            for at in indexes:
                self.nodes[at].process.send_signal(signal.SIGCONT)

    def replace(self, at):
        """Add a node at a new address, and remove the old one."""
        self.start(free_port(), [self.running()[-1].port])
        self.nodes[-1].await_ready()
        self.ctl("cluster", "leave", f"node{at + 1}", "--yes", "--wait")
        self.kill(at)

    def split(self):
        self.ctl("cluster", "set", "partitions=8", "--yes")
        poll("the partitions have split", lambda: json.loads(self.ctl("cluster", "info"))["partition_count"] >= 8, 2 * WAIT_MAX, 0.5)
