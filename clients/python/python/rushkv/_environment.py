"""Decides which cluster a client without a URL uses: that of the variables, or the node of the tests."""

from __future__ import annotations

import os
import weakref
from typing import TYPE_CHECKING

from ._text import path_variable, variable

if TYPE_CHECKING:
    from ._base import BaseClient, Path

clients: weakref.WeakValueDictionary[int, BaseClient] = weakref.WeakValueDictionary()
"""The clients that were given no URL."""

test_nodes: set[str] = set()
"""The addresses of the nodes that `rushkv.testing` runs in this process."""

_redirected_to: str | None = None


def settings(
    ca_file: Path | None, token: str | None, token_file: Path | None
) -> tuple[str, Path | None, str | None, Path | None]:
    """Return the URL and the arguments. Read the variables as rushkv-cli does, so that both reach the same cluster."""
    url, server = variable("RUSHKV_URL"), variable("RUSHKV_SERVER")
    if _redirected_to is not None:
        # A test may name another node of its own. Any other address comes from a file such as `.env`.
        own = [address for address in (url, server) if address in test_nodes and address != _redirected_to]
        return next(filter(None, own), _redirected_to), None, None, None
    if url is None:
        ca_file = ca_file or path_variable("RUSHKV_CA_FILE")
    if "@" not in (url or "") and token is None:
        token_file = token_file or path_variable("RUSHKV_TOKEN_FILE")
    return url or server or "localhost:8080", ca_file, token, token_file


def is_redirected() -> bool:
    return _redirected_to is not None


def redirect(url: str) -> None:
    """Point all clients without a URL to a node, also earlier ones and those of child processes."""
    global _redirected_to
    # Loading a file such as `.env` would set a missing variable again.
    os.environ.update(RUSHKV_URL=url, RUSHKV_SERVER=url, RUSHKV_CA_FILE="", RUSHKV_TOKEN_FILE="")
    _redirected_to = url
    # Other threads may be adding clients.
    for client in filter(None, (reference() for reference in clients.valuerefs())):
        client._move_to(url)
