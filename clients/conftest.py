"""The clusters that the tests of all libraries use."""

import uuid

import pytest
from secured_cluster import SecuredCluster


@pytest.fixture(scope="module")
def shared():
    """A cluster for the tests that cause no fault."""
    with SecuredCluster(3) as cluster:
        yield cluster


@pytest.fixture
def cluster():
    with SecuredCluster(3) as cluster:
        yield cluster


@pytest.fixture
def proxied():
    """One node, which clients can only reach through `proxied.proxy`."""
    with SecuredCluster(1, behind_proxy=True) as cluster:
        yield cluster


@pytest.fixture
def key():
    """A key, or a prefix, that no other test uses."""
    return uuid.uuid4().hex
