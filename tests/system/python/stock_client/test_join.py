"""Merges two separately started nodes with the legacy API's Join, and separates them again with Leave. Uses a stock
client, generated from the original interface."""

import contextlib
import time

import grpc

from harness import single_node

from .stubs import rushkv_pb2 as pb
from .stubs import rushkv_pb2_grpc

DEADLINE_S = 5  # the timeout of the original Go clients
SETTLED_S = 60  # a joining node restarts, and a leaving one moves its replicas first


@contextlib.contextmanager
def separate_node(name, engine):
    """Start a node without peers, as users of the Go version did."""
    with single_node(engine, name=name) as node, grpc.insecure_channel(node.address) as channel:
        yield rushkv_pb2_grpc.RushKVStub(channel)


def test_join_and_leave(engine):
    with separate_node("one", engine) as first, separate_node("another", engine) as second:
        join_and_leave(first, second)


def join_and_leave(first, second):
    def info(node):
        return node.GetClusterInfo(pb.ClusterInfoRequest(), timeout=DEADLINE_S)

    def put(node, key, value):
        return node.Put(pb.PutRequest(key=key, value=value), timeout=DEADLINE_S)

    def get(node, key):
        return node.Get(pb.GetRequest(key=key), timeout=DEADLINE_S)

    def settle(name, nodes, wanted):
        """Wait until each of the nodes reports these members and one leader."""
        deadline = time.monotonic() + SETTLED_S
        while True:
            try:
                infos = [info(node) for node in nodes]
                seen = [
                    (members(one), [node.id for node in one.nodes if node.is_leader] == [one.leader]) for one in infos
                ]
            except grpc.RpcError as error:  # the node is restarting
                seen = error.details()
            if seen == [(wanted, True)] * len(nodes):
                return
            assert time.monotonic() < deadline, f"{name}: {seen}"
            time.sleep(0.1)

    (here,), (there,) = info(first).nodes, info(second).nodes
    assert here.id != there.id, ("the nodes have different names", (here, there))
    both, alone = sorted([key_of(here), key_of(there)]), [key_of(here)]
    assert put(first, "join-original/before", b"1") == pb.PutResponse(success=True), "put before the join"

    join = first.Join(pb.JoinRequest(node_id=there.id, address=there.address, port=there.port), timeout=DEADLINE_S)
    assert join == pb.JoinResponse(success=True), "join"
    settle("both nodes list both members", [first, second], both)
    before = pb.GetResponse(success=True, value=b"1")
    assert get(second, "join-original/before") == before, "the joined node serves existing keys"
    assert put(second, "join-original/after", b"2") == pb.PutResponse(success=True), "put through the joined node"
    after = pb.GetResponse(success=True, value=b"2")
    assert get(first, "join-original/after") == after, "the value is visible through the other node"

    leave = first.Leave(pb.LeaveRequest(node_id=there.id), timeout=DEADLINE_S)
    assert leave == pb.LeaveResponse(success=True), "leave"
    settle("one member is left", [first], alone)
    assert [get(first, f"join-original/{key}") for key in ("before", "after")] == [before, after], "it has every key"
    leave = first.Leave(pb.LeaveRequest(node_id=here.id), timeout=DEADLINE_S)
    assert not leave.success and "last member" in leave.error, ("the last member can't leave", leave)


def key_of(node):
    return (node.id, node.address, node.port)


def members(info):
    return sorted(key_of(node) for node in info.nodes)
