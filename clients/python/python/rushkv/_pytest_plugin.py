"""The fixtures that pytest finds through the entry point of this package."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ._base import of_environment
from ._blocking import Client, connect
from .testing import Node


@pytest.fixture(scope="session")
def _rushkv_server() -> Iterator[Node]:
    """All tests use one address, so an application can keep its client from one test to the next."""
    with Node() as node:
        yield node


@pytest.fixture
def rushkv_node(_rushkv_server: Node, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node without keys. The tools and all clients without a URL use it instead of any cluster in the environment."""
    for variable in ("RUSHKV_URL", "RUSHKV_CA_FILE", "RUSHKV_TOKEN_FILE"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("RUSHKV_SERVER", _rushkv_server.url)
    # Modules create their clients when pytest imports them. These would write to the cluster of the developer.
    own = connect(_rushkv_server.url)
    for client in filter(None, (reference() for reference in of_environment.valuerefs())):
        monkeypatch.setattr(client, "_native", own.with_timeout(client._timeout)._native)
        monkeypatch.setattr(client, "_settings", own._settings)
    _rushkv_server.clear()
    return _rushkv_server


@pytest.fixture
def rushkv_client(rushkv_node: Node) -> Iterator[Client]:
    """A client for `rushkv_node`."""
    with connect(rushkv_node.url) as client:
        yield client
