"""The fixtures that pytest finds through the entry point of this package.

Fixtures of other scopes, threads and handlers of `atexit` run outside of the tests, and often delete keys. So once any test is known
to need the node, the process uses it until it exits.
"""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Iterator

import pytest

from . import _environment
from ._blocking import Client, connect
from .testing import Node

# No socket can have this path.
_NOWHERE = "unix:/dev/null/the-node-of-the-tests-has-not-started"

_node: Node | None = None


def _start() -> Node:
    global _node
    if _node is None:
        _environment.redirect(_NOWHERE)
        _node = Node()
    _node.make_default()
    return _node


@atexit.register
def _stop(process: int = os.getpid()) -> None:
    """This is registered before the handlers of the application, and so runs after them."""
    if _node is not None and process == os.getpid():
        _node.close()


def _needs_node(item: pytest.Item) -> bool:
    return "_rushkv_server" in getattr(item, "fixturenames", ())


def pytest_itemcollected(item: pytest.Item) -> None:
    if _needs_node(item) and not _environment.is_redirected() and not item.config.option.collectonly:
        # The fixture tries again, and reports the error. By then, another fixture may have set `RUSHKV_BIN`.
        with contextlib.suppress(Exception):
            _start()


@pytest.fixture(autouse=True)
def _rushkv_first(request: pytest.FixtureRequest) -> None:
    """Delete the keys before the test's other fixtures write theirs."""
    if _node is not None and _needs_node(request.node):
        request.getfixturevalue("rushkv_node")


@pytest.fixture(scope="session")
def _rushkv_server() -> Node:
    """All tests use one address, so an application can keep its client from one test to the next."""
    return _start()


@pytest.fixture
def rushkv_node(_rushkv_server: Node) -> Node:
    """A node without keys. The tools and all clients without a URL use it instead of any cluster in the environment."""
    _rushkv_server.make_default()
    _rushkv_server.clear()
    return _rushkv_server


@pytest.fixture
def rushkv_client(rushkv_node: Node) -> Iterator[Client]:
    """A client for `rushkv_node`."""
    with connect(rushkv_node.url) as client:
        yield client
