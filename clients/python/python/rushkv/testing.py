"""Starts a real node for your tests. With pytest, use the fixtures `rushkv_client` and `rushkv_node` instead.

from rushkv.testing import Node

with Node() as node:
    kv = rushkv.connect(node.url)
"""

from __future__ import annotations

import json
import pathlib
import shutil
import subprocess
import tempfile
import time

from . import _environment
from ._blocking import connect
from ._text import path_variable

# This allows for a machine that runs other work.
_WAIT_SECONDS_MAX = 120

# Its input ends with the process of the tests, even if that is killed.
_CLEANER = 'read _; kill -9 "$0"; sleep 1; rm -rf "$1"'


def _program() -> str:
    directory = path_variable("RUSHKV_BIN")
    found = shutil.which("rushkv", path=directory)
    if found is None:
        raise FileNotFoundError(
            f"the program rushkv is not in {directory or '$PATH'}; install it, or set RUSHKV_BIN to its directory"
        )
    return found


class Node:
    """An empty node without TLS, on a free port of 127.0.0.1. It serves when this returns.

    The server is the program `rushkv` in `$RUSHKV_BIN`, or else in `$PATH`. It reads no configuration of this machine.

    Args:
        settings: Such as `"storage.engine=sled"`.

    Attributes:
        url: Its address, for `rushkv.connect` and `$RUSHKV_SERVER`.
    """

    def __init__(self, *settings: str) -> None:
        program = _program()
        self._directory = pathlib.Path(tempfile.mkdtemp(prefix="rushkv-"))
        self.url = ""
        self._processes: list[subprocess.Popen[bytes]] = []
        try:
            self.url = self._start(program, settings)
        except BaseException:
            self.close()
            raise
        _environment.test_nodes.add(self.url)

    def _start(self, program: str, settings: tuple[str, ...]) -> str:
        config, log = self._directory / "rushkv.toml", self._directory / "log"
        config.touch()
        argv = [program, f"--config={config}", "--id=test", "--addr=127.0.0.1", "--port=0"]
        argv.append(f"--data={self._directory / 'data'}")
        # With one partition, tests could rely on an order between keys that a larger cluster does not keep.
        defaults = ("metrics.addr=off", "cluster.partitions=4")
        argv += [f"--set={setting}" for setting in (*defaults, *settings, "log.format=json")]
        with log.open("wb") as output:
            # In its own session, the node outlasts Ctrl-C, so that fixtures can still use it to clean up.
            server = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env={}, start_new_session=True
            )
        self._processes.append(server)
        cleaner = ["sh", "-c", _CLEANER, str(server.pid), str(self._directory)]
        quiet = subprocess.DEVNULL
        self._processes.append(
            subprocess.Popen(cleaner, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True)
        )

        deadline = time.monotonic() + _WAIT_SECONDS_MAX
        while server.poll() is None and time.monotonic() < deadline:
            if (address := _address_if_ready(_read(log))) is not None:
                return address
            time.sleep(0.02)
        raise RuntimeError(f"the node has not started:\n{_read(log)}")

    def make_default(self) -> None:
        """Point all clients without a URL to this node: earlier ones, later ones, and those of child processes.

        This lasts until the process exits, also after `close`, so that no late clean-up reaches the cluster of the environment.
        """
        _environment.redirect(self.url)

    def clear(self) -> None:
        """Delete all keys."""
        # The node refuses a range without bounds, so this one starts at the lowest key.
        connect(self.url, timeout=_WAIT_SECONDS_MAX).delete_range(start=b"\0")

    def close(self) -> None:
        """Kill the node, and delete its data."""
        _environment.test_nodes.discard(self.url)
        while self._processes:
            with self._processes.pop() as process:
                process.kill()
        shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _read(log: pathlib.Path) -> str:
    return log.read_text(encoding="utf-8", errors="replace")


def _address_if_ready(log: str) -> str | None:
    address = None
    # The last line may be incomplete, and errors in the settings are no JSON.
    for line in log.split("\n")[:-1]:
        fields = json.loads(line) if line.startswith("{") else {}
        if fields.get("message", "").startswith("listening for gRPC"):
            address = fields["addr"]
        if fields.get("message", "").startswith("ready"):
            return address
    return None
