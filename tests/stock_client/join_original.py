"""Merges two separately started nodes with the legacy API's Join, and separates them again with Leave. Uses a stock
client, generated from the original interface.

    python join_original.py HOST:PORT HOST:PORT

The first node admits the second one, and then removes it. Exits with 1 if a check fails.
"""

import argparse
import importlib
import time

import grpc

from support import ROOT, Checks, connected, generate

DEADLINE_S = 5  # the timeout of the original Go clients
SETTLED_S = 60  # a joining node restarts, and a leaving one moves its replicas first


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs=2, metavar="HOST:PORT")
    arguments = parser.parse_args()
    generate(ROOT / "proto", "rushkv.proto")
    pb = importlib.import_module("rushkv_pb2")
    stubs = importlib.import_module("rushkv_pb2_grpc")
    checks = Checks()
    with connected(arguments.addresses) as channels:
        first, second = (stubs.RushKVStub(channel) for channel in channels)
        come_and_go(checks, pb, first, second)
    checks.end()


def come_and_go(checks, pb, first, second):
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
                seen = [(members(one), [node.id for node in one.nodes if node.is_leader] == [one.leader]) for one in infos]
            except grpc.RpcError as error:  # the node is restarting
                seen = error.details()
            if seen == [(wanted, True)] * len(nodes):
                checks.true(name, True)
                return
            if time.monotonic() > deadline:
                checks.equal(f"{name} within {SETTLED_S} s", seen, [(wanted, True)] * len(nodes))
                return
            time.sleep(0.1)

    (here,), (there,) = info(first).nodes, info(second).nodes
    checks.true("the nodes have different names", here.id != there.id, repr((here, there)))
    both, alone = sorted([key_of(here), key_of(there)]), [key_of(here)]
    checks.equal("put before the join", put(first, "join-original/before", b"1"), pb.PutResponse(success=True))

    join = first.Join(pb.JoinRequest(node_id=there.id, address=there.address, port=there.port), timeout=DEADLINE_S)
    checks.equal("join", join, pb.JoinResponse(success=True))
    settle("both nodes list both members", [first, second], both)
    before = pb.GetResponse(success=True, value=b"1")
    checks.equal("the joined node serves existing keys", get(second, "join-original/before"), before)
    checks.equal("put through the joined node", put(second, "join-original/after", b"2"), pb.PutResponse(success=True))
    after = pb.GetResponse(success=True, value=b"2")
    checks.equal("the value is visible through the other node", get(first, "join-original/after"), after)

    leave = first.Leave(pb.LeaveRequest(node_id=there.id), timeout=DEADLINE_S)
    checks.equal("leave", leave, pb.LeaveResponse(success=True))
    settle("one member is left", [first], alone)
    checks.equal("it has every key", [get(first, f"join-original/{key}") for key in ("before", "after")], [before, after])
    leave = first.Leave(pb.LeaveRequest(node_id=here.id), timeout=DEADLINE_S)
    checks.true("the last member can't leave", not leave.success and "last member" in leave.error, repr(leave))


def key_of(node):
    return (node.id, node.address, node.port)


def members(info):
    return sorted(key_of(node) for node in info.nodes)


if __name__ == "__main__":
    main()
