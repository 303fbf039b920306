"""The clusters that the tests of all libraries use."""

import uuid

import pytest

from harness import SecuredCluster


def running(count, **options):
    with SecuredCluster(count, "cluster.partitions=4", **options) as cluster:
        yield cluster
        # This is faster than a planned stop.
        cluster.kill_all()


@pytest.fixture(scope="module")
def shared():
    """A cluster for the tests that cause no fault."""
    yield from running(3)


@pytest.fixture
def cluster():
    yield from running(3)


@pytest.fixture
def proxied():
    """One node, which clients can only reach through `proxied.proxy`."""
    yield from running(1, behind_proxy=True)


@pytest.fixture
def key():
    """A key, or a prefix, that no other test uses."""
    return uuid.uuid4().hex
