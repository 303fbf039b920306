"""Attacks a secured node with the smallest `memory` from 200 connections. During each attack, the node must stay below
256 MiB and serve another user.

RUSHKV_ATTACK_SECONDS sets the duration of each attack (default: 60), and RUSHKV_ATTACK_CONNECTIONS the number of
connections. Use the programs of `make build`: 200 connections keep a development build too busy to accept others.
"""

import contextlib
import itertools
import json
import os
import socket
import ssl
import struct
import threading
import time

import pytest

from harness import SecuredCluster, binary, cli, free_port, memory_mib, run

SECONDS = float(os.environ.get("RUSHKV_ATTACK_SECONDS", "60"))
CONNECTIONS = int(os.environ.get("RUSHKV_ATTACK_CONNECTIONS", "200"))
MIB_MAX = 256
LARGE_VALUES = 24
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS = 1, 4
FRAME_BYTES_MAX = 16384


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def varint(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def text(value):
    """Encode a string for HPACK, without compression (RFC 7541, section 5.2)."""
    return (bytes([len(value)]) if len(value) < 127 else b"\x7f" + varint(len(value) - 127)) + value


def field(number, content):
    """Encode a field of a protobuf message."""
    return varint(number * 8 + 2) + varint(len(content)) + content


class Attacker:
    """One connection. It repeats an attack, and connects again whenever the node closes it."""

    def __init__(self, port, token, is_over):
        self.port, self.token, self.is_over = port, token, is_over
        self.socket, self.stream, self.window = None, -1, 0

    def run(self, attack):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        while not self.is_over.is_set():
            with contextlib.suppress(OSError), socket.socket() as plain:
                # A small buffer makes unread responses stay in the node.
                if attack not in READERS:
                    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                plain.settimeout(5)
                plain.connect(("127.0.0.1", self.port))
                with plain if self.token == "anonymous" else context.wrap_socket(plain) as self.socket:
                    self.stream, self.window = -1, 65535
                    self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
                    self.socket.sendall(frame(SETTINGS, 1, 0) + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))
                    attack(self)
            self.is_over.wait(1)

    def open(self, path, more=b""):
        """Return the frame that starts a call. `more` contains further encoded headers."""
        fields = {b":method": b"POST", b":scheme": b"https", b":path": path, b"content-type": b"application/grpc"}
        if self.token:
            fields[b"authorization"] = b"Bearer " + self.token.encode()
        self.stream += 2
        block = b"".join(b"\0" + text(name) + text(value) for name, value in fields.items())
        return frame(HEADERS, END_HEADERS, self.stream, block + more)

    def data(self, message, flags=END_STREAM):
        return frame(DATA, flags, self.stream, struct.pack(">BI", 0, len(message)) + message)

    def repeat(self, frames, count=1000):
        """Send the result of `frames` again and again, and read nothing."""
        while not self.is_over.is_set():
            self.socket.sendall(b"".join(frames() for _ in range(count)))
            self.is_over.wait(2)

    def receive(self, count):
        received = b""
        while len(received) < count:
            if not (more := self.socket.recv(count - len(received))):
                raise ConnectionError
            received += more
        return received

    def upload(self, path, message):
        """Send a large request within the flow-control windows, and wait for the response."""
        self.socket.sendall(self.open(path))
        rest, window = memoryview(struct.pack(">BI", 0, len(message)) + message), 1 << 20
        while not self.is_over.is_set():
            if rest and min(window, self.window) >= FRAME_BYTES_MAX:
                piece, rest = bytes(rest[:FRAME_BYTES_MAX]), rest[FRAME_BYTES_MAX:]
                self.socket.sendall(frame(DATA, 0 if rest else END_STREAM, self.stream, piece))
                window, self.window = window - len(piece), self.window - len(piece)
                continue
            head = self.receive(9)
            payload, stream = self.receive(int.from_bytes(head[:3], "big")), int.from_bytes(head[5:], "big")
            if head[3] == WINDOW_UPDATE:
                self.window += int.from_bytes(payload, "big") * (stream == 0)
                window += int.from_bytes(payload, "big") * (stream == self.stream)
            elif head[3] == HEADERS and stream == self.stream:
                return


def long_methods(attacker):
    attacker.repeat(lambda: attacker.open(b"/" + b'"' * 15000), 100)


def short_methods(attacker):
    attacker.repeat(lambda: attacker.open(b"/x"))


def many_headers(attacker):
    # Each byte refers to "accept-encoding: gzip, deflate" in the static table of HPACK. No request follows.
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Get", b"\x90" * 250))


def empty_operations(attacker):
    while not attacker.is_over.wait(0.5):
        attacker.upload(b"/rushkv.v1.Kv/BatchWrite", b"\x0a\x00" * (2 * 1024 * 1024 - 8))


def tiny_keys(attacker):
    keys = field(1, b"public/") * 1800
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/BatchGet") + attacker.data(keys), 2)


def large_batches(attacker):
    keys = b"".join(field(1, b"public/%d" % number) for number in range(LARGE_VALUES))
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/BatchGet") + attacker.data(keys), 5)


def large_scans(attacker):
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Scan") + attacker.data(field(1, b"public/")), 2)


def running_scans(attacker):
    """Read all pages, so that many streams have sent one and wait for their next."""
    initial_window_size = 4
    attacker.socket.sendall(frame(SETTINGS, 0, 0, struct.pack(">HI", initial_window_size, 1 << 30)))
    attacker.socket.sendall(
        b"".join(attacker.open(b"/rushkv.v1.Kv/Scan") + attacker.data(field(1, b"public/")) for _ in range(150))
    )
    while not attacker.is_over.is_set():
        attacker.receive(FRAME_BYTES_MAX)


# The attacks that have to keep up with their responses, and the number of their connections.
READERS = {running_scans: 6}


def waiting_scans(attacker):
    # The list of partitions to skip takes much more memory than it has bytes.
    scan = field(1, b"public/") + field(9, b"".join(map(varint, range(1, 4096))))
    attacker.is_over.wait(2)
    attacker.socket.sendall(b"".join(attacker.open(b"/rushkv.v1.Kv/Scan") + attacker.data(scan) for _ in range(60)))
    attacker.is_over.wait(4)


def tiny_frames(attacker):
    attacker.socket.sendall(
        attacker.open(b"/rushkv.v1.Kv/Get") + frame(DATA, 0, 1, b"\0\0\1\0\0") + frame(DATA, 0, 1, b"x") * 8000
    )
    attacker.is_over.wait(5)


def trailers(attacker):
    attacker.repeat(
        lambda: (
            attacker.open(b"/rushkv.v1.Kv/Get")
            + frame(HEADERS, END_HEADERS | END_STREAM, attacker.stream, b"\x90" * 250)
        ),
        300,
    )


def idle_watches(attacker):
    attacker.socket.sendall(
        b"".join(attacker.open(b"/rushkv.v1.Cluster/WatchTopology") + attacker.data(b"") for _ in range(100))
    )
    while not attacker.is_over.is_set():
        with contextlib.suppress(TimeoutError):
            attacker.receive(1024)


def unread_values(attacker):
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Get") + attacker.data(field(1, b"public/small")), 100)


def unread_large_values(attacker):
    numbers = itertools.cycle(range(LARGE_VALUES))
    attacker.repeat(
        lambda: attacker.open(b"/rushkv.v1.Kv/Get") + attacker.data(field(1, b"public/%d" % next(numbers))), 100
    )


def unread_medium_values(attacker):
    attacker.repeat(
        lambda: (
            attacker.open(b"/rushkv.v1.Kv/Get") + attacker.data(field(1, b"public/medium/%d" % (attacker.stream % 8)))
        ),
        100,
    )


def unread_transactions(attacker):
    gets = (field(2, field(5, field(1, b"public/%d" % number))) for number in itertools.cycle(range(LARGE_VALUES)))
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Txn") + attacker.data(next(gets)), 100)


def unread_transactions_across(attacker):
    def transaction(number):
        put, get = field(1, field(1, b"public/flag") + field(2, b"1")), field(5, field(1, b"public/%d" % number))
        return field(2, put) + field(2, get)

    transactions = map(transaction, itertools.cycle(range(LARGE_VALUES)))
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Txn") + attacker.data(next(transactions)), 100)


def unread_conditional_writes(attacker):
    def transaction(number):
        key = field(1, b"public/%d" % number)
        # The condition fails, so nothing is written.
        return field(1, key + b"\x40\x01") + field(2, field(2, key)) + field(3, field(5, key))

    transactions = map(transaction, itertools.cycle(range(LARGE_VALUES)))
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/Txn") + attacker.data(next(transactions)), 100)


def touches(attacker):
    # Each operation is a touch with a time to live of an hour.
    operations = (
        field(1, field(3, field(1, b"public/%d" % number) + b"\x10" + varint(3_600_000))) for number in range(16)
    )
    batch = b"".join(operations)
    attacker.repeat(lambda: attacker.open(b"/rushkv.v1.Kv/BatchWrite") + attacker.data(batch), 5)


def unread_pipelines(attacker):
    attacker.socket.sendall(attacker.open(b"/rushkv.v1.Kv/Pipeline"))
    ids = iter(range(1, 1 << 30))
    attacker.repeat(lambda: attacker.data(b"\x08" + varint(next(ids)) + field(5, field(1, b"public/" + b"k" * 200)), 0))


# For each attack, who makes it: a stranger, the user "anonymous", or the user "guest" with a token.
ATTACKS = [
    (long_methods, None),
    (long_methods, "guest"),
    (short_methods, "guest"),
    (many_headers, "guest"),
    (empty_operations, "guest"),
    (tiny_keys, "guest"),
    (idle_watches, "guest"),
    (idle_watches, "anonymous"),
    (unread_values, "guest"),
    (unread_pipelines, "guest"),
    (large_batches, "guest"),
    (large_scans, "guest"),
    (tiny_frames, "anonymous"),
    (trailers, "guest"),
    (unread_large_values, "guest"),
    (touches, "guest"),
    (waiting_scans, "guest"),
    (running_scans, "guest"),
]
# These are repeated against one node of three, which forwards most calls.
FORWARDED_ATTACKS = [
    (unread_large_values, "guest"),
    (unread_medium_values, "guest"),
    (unread_transactions, "guest"),
    (large_batches, "guest"),
    (large_scans, "guest"),
    (unread_transactions_across, "guest"),
    (unread_conditional_writes, "guest"),
]


def peak_mib(nodes):
    """Return the most memory that one of the nodes has used."""
    return max(memory_mib(node.process)[1] for node in nodes)


@pytest.mark.parametrize(("attack", "who"), ATTACKS)
def test_a_single_node(attack, who):
    survive(attack, who, 1)


@pytest.mark.parametrize(("attack", "who"), FORWARDED_ATTACKS)
def test_a_cluster(attack, who):
    survive(attack, who, 3)


def survive(attack, who, node_count):
    plaintext = free_port()
    settings = ["memory=128MiB"]
    if node_count == 1:
        settings.append(f"security.plaintext_addr=127.0.0.1:{plaintext}")
    with SecuredCluster(node_count, *settings) as cluster:
        nodes, node = cluster.nodes, cluster.nodes[0]

        def as_app(*words):
            cli(*words, env={"RUSHKV_URL": cluster.url})

        cluster.ctl("user", "add", "anonymous", "--allow", "read public/*", "--no-token")
        guest = cluster.add_user("guest", "read,write public/*")
        token = {None: None, "anonymous": "anonymous", "guest": guest["token"]}[who]
        values = (json.dumps({"key": f"public/{number}", "value": "v" * 1_000_000}) for number in range(LARGE_VALUES))
        records = cluster.scratch / "records.jsonl"
        records.write_text("\n".join(values) + "\n", encoding="ascii")
        run([binary("rushkv-cli"), "--server", node.socket, "import", records])
        as_app("put", "public/small", "v" * 10_000)
        for number in range(8):
            as_app("put", f"public/medium/{number}", "v" * 100_000)
        idle, is_over = peak_mib(nodes), threading.Event()
        connections = READERS.get(attack, CONNECTIONS)
        attackers = [
            Attacker(plaintext if who == "anonymous" else node.port, token, is_over) for _ in range(connections)
        ]
        threads = [threading.Thread(target=attacker.run, args=(attack,)) for attacker in attackers]
        calls, slowest = 0, 0
        try:
            for thread in threads:
                thread.start()
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                for words in (("put", "app/k", "v"), ("get", "app/k"), ("scan", "app/")):
                    started = time.monotonic()
                    as_app("--timeout", "20s", *words)
                    calls, slowest = calls + 1, max(slowest, time.monotonic() - started)
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
        print(f"{idle} MiB before, at most {peak_mib(nodes)} MiB; {calls} commands, the slowest took {slowest:.1f} s")
        assert peak_mib(nodes) < MIB_MAX, f"the node has used {peak_mib(nodes)} MiB"
