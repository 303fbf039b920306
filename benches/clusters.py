"""Starts clusters of RushKV and of etcd for the benchmark scripts."""

import contextlib
import dataclasses
import os

from figures import peers_binary, run, server

from harness import binary, free_port

HOST = "127.0.0.1"
# The number of keys for each size of values.
KEYS = {128: 100_000, 4096: 20_000}


@dataclasses.dataclass
class Running:
    target: str
    addresses: list
    pids: list

    def peers(self, *words, value_bytes=128, client=None):
        keys = ["--keys", KEYS[value_bytes], "--value-bytes", value_bytes]
        return [peers_binary.path, words[0], client or self.target, ",".join(self.addresses), *words[1:], *keys]


@contextlib.contextmanager
def rushkv(nodes, engine="fjall", build=None, launcher=()):
    program = build / "rushkv" if build else binary("rushkv")
    addresses = [f"{HOST}:{free_port()}" for _ in range(nodes)]
    peers = ",".join(addresses)

    def argv(number, address):
        settings = [f"storage.engine={engine}", "metrics.addr=off", *([f"peers={peers}"] if nodes > 1 else [])]
        return [*launcher, program, f"-id=node{number}", f"-addr={HOST}", f"-port={address.split(':')[1]}",
                "-data=DIR/data", *(word for setting in settings for word in ("--set", setting))]

    def healthy():
        return run([binary("rushkvctl"), "-s", peers, "cluster", "health"], ok=None).returncode == 0

    with contextlib.ExitStack() as stack:
        # The cluster serves requests only once all of its nodes have started, so wait only after starting the last one.
        started = [
            stack.enter_context(server(argv(number + 1, address), healthy if number == nodes - 1 else lambda: True))
            for number, address in enumerate(addresses)
        ]
        yield Running("rushkv", addresses, [process.pid for process in started])


@contextlib.contextmanager
def etcd(nodes):
    clients = [f"{HOST}:{free_port()}" for _ in range(nodes)]
    others = [f"http://{HOST}:{free_port()}" for _ in range(nodes)]
    together = ",".join(f"n{number}={url}" for number, url in enumerate(others))

    def argv(number):
        return [os.environ["ETCD"], "--name", f"n{number}", "--data-dir", "DIR/data", "--log-level", "error",
                "--listen-client-urls", f"http://{clients[number]}", "--advertise-client-urls", f"http://{clients[number]}",
                "--listen-peer-urls", others[number], "--initial-advertise-peer-urls", others[number],
                "--initial-cluster", together]

    running = Running("etcd", clients, [])

    def answers():
        return run(running.peers("fill"), ok=None, timeout=120).returncode == 0

    with contextlib.ExitStack() as stack:
        for number in range(nodes):
            process = stack.enter_context(server(argv(number), answers if number == nodes - 1 else lambda: True))
            running.pids.append(process.pid)
        yield running
