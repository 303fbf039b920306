"""Each test with these fixtures runs on five clusters: one and three nodes with each engine, and three with TLS."""

import contextlib

import grpc
import pytest

from harness import Cluster, SecuredCluster

CLUSTERS = {
    "1-fjall": lambda: Cluster(1),
    "1-sled": lambda: Cluster(1, "storage.engine=sled"),
    "3-fjall": lambda: Cluster(3, "cluster.partitions=4"),
    "3-sled": lambda: Cluster(3, "cluster.partitions=4", "storage.engine=sled"),
    "3-tls": lambda: SecuredCluster(3, "cluster.partitions=4", rules=["read,write *", "monitor", "admin"]),
}


@pytest.fixture(scope="module", params=CLUSTERS)
def cluster(request):
    with CLUSTERS[request.param]() as cluster:
        yield cluster


def open_channel(cluster, node):
    if not isinstance(cluster, SecuredCluster):
        return grpc.insecure_channel(node.address)
    tls = grpc.ssl_channel_credentials(cluster.ca_file.read_bytes())
    token = grpc.access_token_call_credentials(cluster.token)
    return grpc.secure_channel(node.address, grpc.composite_channel_credentials(tls, token))


@pytest.fixture
def channels(cluster):
    """A connected channel to each node."""
    with contextlib.ExitStack() as stack:
        channels = [stack.enter_context(open_channel(cluster, node)) for node in cluster.nodes]
        for channel in channels:
            grpc.channel_ready_future(channel).result(timeout=10)
        yield channels
