"""Fixtures that all tests can use. pytest.ini loads this module."""

import os

import pytest

from .cluster import single_node
from .commands import temporary_directory
from .machine import Machine
from .root import root_copy


@pytest.fixture
def scratch():
    with temporary_directory() as directory:
        yield directory


@pytest.fixture
def node():
    with single_node() as node:
        yield node


@pytest.fixture(params=["fjall", "sled"], scope="module")
def engine(request):
    """The setting that selects an engine. The test runs once for each."""
    return f"storage.engine={request.param}"


@pytest.fixture(scope="session")
def as_root():
    if os.geteuid() != 0:
        pytest.fail("this test needs root; see tests/system/README.md", pytrace=False)


@pytest.fixture
def machine(as_root):
    """A booted Debian."""
    with root_copy() as root, Machine(root) as machine:
        yield machine
