"""A private network for machines: a bridge in a network namespace."""

import os

from .commands import run


class Switch:
    """A context manager that creates the bridge and removes it at the end. It does not affect the host's network."""

    def __init__(self):
        self._namespace = f"rushkv-switch-{os.getpid()}"
        self._ports = 0

    def __enter__(self):
        run(["ip", "netns", "add", self._namespace])
        try:
            self._ip("link", "add", "bridge", "type", "bridge")
            self._ip("link", "set", "bridge", "up")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        run(["ip", "netns", "delete", self._namespace], ok=None)

    def _ip(self, *words):
        run(["ip", "-n", self._namespace, *words])

    def plug(self, machine, address):
        """Connect a machine to the bridge, with this address (including the prefix length)."""
        self._ports += 1
        port = f"port{self._ports}"
        self._ip("link", "add", port, "type", "veth", "peer", "name", "host0", "netns", str(machine.pid))
        self._ip("link", "set", port, "master", "bridge", "up")
        machine.network(["ip", "address", "add", address, "dev", "host0"])
        machine.network(["ip", "link", "set", "host0", "up"])
