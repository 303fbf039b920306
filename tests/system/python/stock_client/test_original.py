"""Calls the legacy API with a stock client, generated from the original interface."""

import uuid

import pytest

from .stubs import rushkv_pb2 as pb
from .stubs import rushkv_pb2_grpc

DEADLINE_S = 5  # the timeout of the original Go clients


@pytest.fixture
def nodes(channels):
    return [rushkv_pb2_grpc.RushKVStub(channel) for channel in channels]


@pytest.fixture
def stub(nodes):
    return nodes[0]


def test_keys(stub):
    key = f"check-original-{uuid.uuid4()}"
    value = bytes(range(256))

    def put(key, value):
        return stub.Put(pb.PutRequest(key=key, value=value), timeout=DEADLINE_S)

    def get(key):
        return stub.Get(pb.GetRequest(key=key), timeout=DEADLINE_S)

    def delete(key):
        return stub.Delete(pb.DeleteRequest(key=key), timeout=DEADLINE_S)

    assert get(key) == pb.GetResponse(success=False, error="key not found"), "get of a missing key"
    assert put(key, value) == pb.PutResponse(success=True), "put"
    assert get(key) == pb.GetResponse(success=True, value=value), "get"
    assert put(key, b"second") == pb.PutResponse(success=True), "put over an existing value"
    assert get(key) == pb.GetResponse(success=True, value=b"second"), "get returns the new value"
    assert put(key, b"") == pb.PutResponse(success=True), "put of an empty value"
    assert get(key) == pb.GetResponse(success=True), "get returns the empty value"
    assert delete(key) == pb.DeleteResponse(success=True), "delete"
    assert delete(key) == pb.DeleteResponse(success=False, error="key not found"), "delete again"
    assert get(key) == pb.GetResponse(success=False, error="key not found"), "get after delete"

    wide = key + "-ключ-键-🔑"
    assert put(wide, b"v") == pb.PutResponse(success=True), "put of a key beyond ASCII"
    assert get(wide) == pb.GetResponse(success=True, value=b"v"), "get of that key"
    assert delete(wide) == pb.DeleteResponse(success=True), "delete of that key"

    for name, answer in [
        ("an empty key", put("", b"v")),
        ("a key over the limit", put("k" * 4097, b"v")),
        ("a value over the limit", put(key, bytes(1024 * 1024 + 1))),
    ]:
        assert not answer.success and answer.error, (f"{name} is rejected in the response body", answer)
    assert not get(key).success, "a rejected put writes nothing"


@pytest.mark.parametrize("cluster", ["1-fjall", "1-sled"], indirect=True)
def test_a_single_node(stub):
    info = stub.GetClusterInfo(pb.ClusterInfoRequest(), timeout=DEADLINE_S)
    assert len(info.nodes) == 1, "a cluster of one"
    itself = info.nodes[0]
    assert [node.id for node in info.nodes if node.is_leader] == [info.leader], "exactly one leader"
    assert itself.address and itself.port > 0, ("the node has an address", itself)

    join = stub.Join(pb.JoinRequest(node_id=itself.id, address=itself.address, port=itself.port), timeout=DEADLINE_S)
    assert join == pb.JoinResponse(success=True), "join of itself"
    join = stub.Join(pb.JoinRequest(node_id="node-x", address="localhost", port=1), timeout=DEADLINE_S)
    nobody = not join.success and "localhost:1" in join.error
    assert nobody, ("join fails for an address without a node", join)
    leave = stub.Leave(pb.LeaveRequest(node_id=itself.id), timeout=DEADLINE_S)
    assert not leave.success and "last member" in leave.error, ("leave of the last member fails", leave)
    leave = stub.Leave(pb.LeaveRequest(node_id="node-x"), timeout=DEADLINE_S)
    assert not leave.success and leave.error, ("leave of an unknown node fails", leave)
    again = stub.GetClusterInfo(pb.ClusterInfoRequest(), timeout=DEADLINE_S)
    assert again == info, "the failed calls did not change the cluster"


@pytest.mark.parametrize("cluster", ["3-fjall", "3-sled", "3-tls"], indirect=True)
def test_several_nodes(nodes):
    """Check that any node serves any key, and that all nodes report the same cluster."""
    prefix = f"check-original-{uuid.uuid4()}/"
    many = [f"{prefix}{number}" for number in range(40)]
    for at, node in enumerate(nodes):
        others = nodes[:at] + nodes[at + 1 :]
        put = [node.Put(pb.PutRequest(key=key, value=b"v%d" % at), timeout=DEADLINE_S).success for key in many]
        assert put == [True] * len(many), f"{len(many)} puts through node {at + 1}"
        for other in others:
            got = [other.Get(pb.GetRequest(key=key), timeout=DEADLINE_S).value for key in many]
            assert got == [b"v%d" % at] * len(many), "are visible through another node"
    for number, key in enumerate(many):
        deleted = nodes[number % len(nodes)].Delete(pb.DeleteRequest(key=key), timeout=DEADLINE_S)
        assert deleted.success, deleted
    gone = pb.GetResponse(success=False, error="key not found")
    for node in nodes:
        got = [node.Get(pb.GetRequest(key=key), timeout=DEADLINE_S) for key in many]
        assert got == [gone] * len(many), "deletes through any node are visible through all nodes"
        refused = node.Put(pb.PutRequest(key="k" * 4097, value=b"v"), timeout=DEADLINE_S)
        assert not refused.success and refused.error, ("a key over the limit is rejected", refused)

    infos = [node.GetClusterInfo(pb.ClusterInfoRequest(), timeout=DEADLINE_S) for node in nodes]
    assert [len(info.nodes) for info in infos] == [len(nodes)] * len(nodes), "every member is listed"
    for info in infos:
        leaders = [node.id for node in info.nodes if node.is_leader]
        assert leaders == [info.leader], "exactly one leader"
        assert members(info) == members(infos[0]), "every node lists the same members"
    first = infos[0].nodes[0]
    for node in nodes:
        join = pb.JoinRequest(node_id=first.id, address=first.address, port=first.port)
        assert node.Join(join, timeout=DEADLINE_S) == pb.JoinResponse(success=True), "join of a member"
        leave = node.Leave(pb.LeaveRequest(node_id="node-x"), timeout=DEADLINE_S)
        assert not leave.success and leave.error, ("leave of an unknown node fails", leave)
    again = nodes[-1].GetClusterInfo(pb.ClusterInfoRequest(), timeout=DEADLINE_S)
    assert members(again) == members(infos[0]), "the calls did not change the members"


def members(info):
    return sorted((node.id, node.address, node.port) for node in info.nodes)
