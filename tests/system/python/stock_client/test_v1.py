"""Makes every call of rushkv.v1 with a stock client, and checks the details of each error."""

import time
import uuid

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc import StatusCode
from grpc_status import rpc_status

from .stubs import cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc

DEADLINE_S = 10
MIB = 1024 * 1024


@pytest.fixture
def nodes(channels):
    return [kv_pb2_grpc.KvStub(channel) for channel in channels]


@pytest.fixture
def kv(nodes):
    return nodes[0]


@pytest.fixture
def prefix():
    return f"check-v1-{uuid.uuid4()}/".encode()


def fails(name, call, code, reason, happened="no", **metadata):
    """Check that `call` fails with this code, a message, and a google.rpc.ErrorInfo that has these values."""
    with pytest.raises(grpc.RpcError) as raised:
        call()
    error, info = raised.value, error_details_pb2.ErrorInfo()
    assert error.code() == code and error.details(), name
    assert any(detail.Unpack(info) for detail in rpc_status.from_call(error).details), name
    assert (info.domain, info.reason) == ("rushkv", reason), name
    expected = {"happened": happened, **metadata}
    assert {key: info.metadata.get(key) for key in expected} == expected, name


def put(kv, key, value=b"v", **precondition):
    precondition = kv_pb2.Precondition(**precondition) if precondition else None
    return kv.Put(kv_pb2.PutRequest(key=key, value=value, precondition=precondition), timeout=DEADLINE_S)


def delete(kv, key, **precondition):
    precondition = kv_pb2.Precondition(**precondition) if precondition else None
    return kv.Delete(kv_pb2.DeleteRequest(key=key, precondition=precondition), timeout=DEADLINE_S)


def get(kv, key, consistency=kv_pb2.CONSISTENCY_LINEARIZABLE):
    return kv.Get(kv_pb2.GetRequest(key=key, consistency=consistency), timeout=DEADLINE_S)


def test_transactions_and_watches(nodes, prefix):
    prefix += b"bank"
    alice, bob = prefix + b"{1}/alice", prefix + b"{1}/bob"

    def until_synced(kv, position=b""):
        messages, events = kv.Watch(kv_pb2.WatchRequest(prefix=prefix, position=position), timeout=DEADLINE_S), []
        for message in messages:
            events += [(event.record.key, event.record.value) for event in message.events]
            if message.synced:
                return messages, events, message.position

    put(nodes[0], alice, b"10")
    messages, present, position = until_synced(nodes[0])
    assert present == [(alice, b"10")], "a watch starts with the present records"
    transfer = kv_pb2.TxnRequest(
        conditions=[{"key": alice, "value": b"10"}],
        then=[{"add": {"key": alice, "delta": -3}}, {"add": {"key": bob, "delta": 3}}],
        otherwise=[{"get": {"key": alice}}],
    )
    done = nodes[-1].Txn(transfer, timeout=DEADLINE_S)
    assert (done.succeeded, [it.add.value for it in done.results]) == (True, [7, 3]), "a transaction runs"
    for kv in nodes:
        again = kv.Txn(transfer, timeout=DEADLINE_S)
        assert (again.succeeded, again.results[0].get.record.value) == (False, b"7"), "its condition then fails"
    events = next(message.events for message in messages if message.events)
    assert [event.revision for event in events] == [done.revision] * 2, "its events arrive together"
    messages.cancel()
    messages, missed, _ = until_synced(nodes[-1], position)
    assert missed == [(alice, b"7"), (bob, b"3")], "a watch resumes on any node"
    messages.cancel()
    carol = prefix + b"{2}/carol"
    transfer.conditions[0].value, transfer.then[1].add.key = b"7", carol
    done = nodes[0].Txn(transfer, timeout=DEADLINE_S)
    assert (done.succeeded, [it.add.value for it in done.results]) == (True, [4, 3]), "a transaction on two tags runs"
    for key in (alice, bob, carol):
        delete(nodes[0], key)


def test_single_keys(kv, prefix):
    key = prefix + b"\x00\xffbytes"
    assert not get(kv, key).HasField("record"), "get of a missing key has no record"
    first = put(kv, key, b"one", absent=True)
    assert first.version == 1, "the first put makes version 1"
    fails(
        "put of an existing key that must be absent",
        lambda: put(kv, key, absent=True),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="1",
    )
    second = put(kv, key, b"two", version=1)
    assert second.version == 2, "a put with the right version creates the next one"
    assert second.revision > first.revision, ("revisions increase", f"{first} {second}")
    written = kv_pb2.Record(
        key=key, value=b"two", version=2, create_revision=first.revision, mod_revision=second.revision, etag=second.etag
    )
    assert get(kv, key).record == written, "linearizable get"
    stale, until = None, time.monotonic() + DEADLINE_S
    while stale != written and time.monotonic() < until:  # the replica may lag
        stale = get(kv, key, kv_pb2.CONSISTENCY_STALE).record
    assert stale == written, "stale get, after a while"
    fails(
        "put with an old version",
        lambda: put(kv, key, version=1),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="2",
    )
    fails(
        "delete with an old version",
        lambda: delete(kv, key, version=1),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="2",
    )
    deleted = delete(kv, key, version=2)
    assert deleted.existed and deleted.revision > second.revision, ("delete", deleted)
    assert not delete(kv, key).existed, "delete again finds nothing"
    fails(
        "put with the version of a deleted key",
        lambda: put(kv, key, version=2),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="0",
    )
    assert put(kv, key).version == 1, "a key that is created again starts at version 1"
    delete(kv, key)


def test_limits(kv, prefix):
    key = prefix + b"limits"
    invalid = (StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT")
    large = (StatusCode.INVALID_ARGUMENT, "TOO_LARGE")
    fails("put of an empty key", lambda: put(kv, b""), *invalid)
    fails("get of an empty key", lambda: get(kv, b""), *invalid)
    fails("delete of an empty key", lambda: delete(kv, b""), *invalid)
    fails("put of a key over the limit", lambda: put(kv, b"k" * 4097), *large, limit="4096", size="4097")
    fails("get of a key over the limit", lambda: get(kv, b"k" * 4097), *large)
    fails("put of a value over the limit", lambda: put(kv, key, bytes(MIB + 1)), *large, limit=str(MIB))
    fails("put of 3.5 MiB", lambda: put(kv, key, bytes(7 * MIB // 2)), *large)
    fails("put of 5 MiB", lambda: put(kv, key, bytes(5 * MIB)), *large)
    fails("put with version 0", lambda: put(kv, key, version=0), *invalid)
    fails("put with absent = false", lambda: put(kv, key, absent=False), *invalid)
    fails("delete with absent", lambda: delete(kv, key, absent=True), *invalid)
    fails("get with an unknown consistency", lambda: get(kv, key, 7), *invalid)
    assert not get(kv, key).HasField("record"), "the failed calls wrote nothing"

    longest = (prefix + b"k" * 4096)[:4096]
    assert put(kv, longest, bytes(MIB)).version == 1, "the largest key and value"
    assert len(get(kv, longest).record.value) == MIB, "are returned completely"
    assert delete(kv, longest).existed, "and can be deleted"


def test_batches(kv, prefix):
    keys = [prefix + b"batch/%04d" % index for index in range(300)]

    def write(*operations):
        request = kv_pb2.BatchWriteRequest(operations=operations)
        return kv.BatchWrite(request, timeout=DEADLINE_S).outcomes

    def put_of(key, value=b"v", **precondition):
        precondition = kv_pb2.Precondition(**precondition) if precondition else None
        return kv_pb2.WriteOperation(put=kv_pb2.PutRequest(key=key, value=value, precondition=precondition))

    def delete_of(key):
        return kv_pb2.WriteOperation(delete=kv_pb2.DeleteRequest(key=key))

    def read(keys):
        return kv.BatchGet(kv_pb2.BatchGetRequest(keys=keys), timeout=DEADLINE_S).results

    outcomes = write(*[put_of(key, key) for key in keys])
    assert [outcome.put.version for outcome in outcomes] == [1] * len(keys), "a batch of puts"
    results = read(keys)
    assert [result.record.value for result in results] == keys, "can be read in the same order"

    outcomes = write(
        put_of(keys[0], b"new", version=1), put_of(keys[1], absent=True), delete_of(keys[2]), delete_of(keys[2])
    )
    assert [outcome.WhichOneof("outcome") for outcome in outcomes] == ["put", "error", "delete", "delete"], (
        "each operation has its own outcome"
    )
    error = outcomes[1].error
    assert (error.reason, error.happened, error.code, error.metadata["current_version"]) == (
        "PRECONDITION_FAILED",
        "no",
        StatusCode.FAILED_PRECONDITION.value[0],
        "1",
    ), "the failed operation has an error"
    assert [outcomes[2].delete.existed, outcomes[3].delete.existed] == [True, False], "one key, in order"
    results = read([keys[0], keys[2], keys[1]])
    assert [result.WhichOneof("result") for result in results] == ["record", "not_found", "record"], (
        "the other operations were applied"
    )

    large = (StatusCode.INVALID_ARGUMENT, "TOO_LARGE")
    fails("4097 operations", lambda: write(*[put_of(keys[0])] * 4097), *large, limit="4096")
    fails("3 MiB of values", lambda: write(*[put_of(key, bytes(MIB)) for key in keys[:3]]), *large)
    fails("4097 keys", lambda: read([keys[0]] * 4097), *large, limit="4096")
    fails(
        "an empty operation",
        lambda: write(put_of(keys[3], b"bad batch"), kv_pb2.WriteOperation()),
        StatusCode.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        index="1",
    )
    assert read([keys[3]])[0].record.value == keys[3], "rejects the whole batch"

    for key in keys[:4]:
        write(put_of(key, bytes(MIB)))
    kinds = [result.WhichOneof("result") for result in read(keys[:4])]
    assert kinds == ["record", "record", "not_read", "not_read"], "a full response marks the keys that it omits"
    existed = [outcome.delete.existed for outcome in write(*[delete_of(key) for key in keys])]
    assert existed == [True] * len(keys), "a batch of deletes"


def test_scans(kv, prefix):
    prefix += b"scan/"
    keys = [prefix + b"%05d" % index for index in range(3000)]
    for at in range(0, len(keys), 1000):
        puts = [kv_pb2.WriteOperation(put=kv_pb2.PutRequest(key=key, value=key)) for key in keys[at : at + 1000]]
        kv.BatchWrite(kv_pb2.BatchWriteRequest(operations=puts), timeout=DEADLINE_S)

    def scan(**request):
        return list(kv.Scan(kv_pb2.ScanRequest(**request), timeout=DEADLINE_S))

    def keys_of(messages):
        return [record.key for message in messages for record in message.records]

    for reverse in (False, True):
        expected = keys[::-1] if reverse else keys
        messages = scan(prefix=prefix, reverse=reverse)
        assert keys_of(messages) == expected, f"scan, reverse {reverse}"
        assert messages[-1].page_token == b"", "the last message has no token"
        token = messages[0].page_token
        rest = scan(prefix=prefix, reverse=reverse, page_token=token)
        assert keys_of(rest) == expected[len(messages[0].records) :], "continues after the first message"
    fails(
        "a token of the other direction",
        lambda: scan(prefix=prefix, page_token=token),
        StatusCode.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
    )
    assert [r.value for m in scan(prefix=prefix) for r in m.records] == keys, "values are included"
    only = scan(prefix=prefix, keys_only=True, limit=7)
    assert keys_of(only) == keys[:7], "limit"
    assert not any(record.value for message in only for record in message.records), "keys only"
    assert only[-1].page_token != b"", "a limit leaves a token"
    assert keys_of(scan(start=keys[5], end=keys[8])) == keys[5:8], "start and end"
    assert keys_of(scan(start=keys[8], end=keys[5])) == [], "an empty range"
    invalid = (StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT")
    fails("prefix and start", lambda: scan(prefix=prefix, start=keys[0]), *invalid)
    fails("an invalid token", lambda: scan(prefix=prefix, page_token=b"?"), *invalid)
    for at in range(0, len(keys), 1000):
        deletes = [kv_pb2.WriteOperation(delete=kv_pb2.DeleteRequest(key=key)) for key in keys[at : at + 1000]]
        kv.BatchWrite(kv_pb2.BatchWriteRequest(operations=deletes), timeout=DEADLINE_S)
    assert keys_of(scan(prefix=prefix)) == [], "nothing is left"


@pytest.mark.parametrize("cluster", ["3-fjall", "3-sled", "3-tls"], indirect=True)
def test_any_node_serves_any_key_and_names_its_leader(cluster, channels, nodes, prefix):
    cluster_stub, addresses = cluster_pb2_grpc.ClusterStub(channels[0]), cluster.servers.split(",")
    keys = [prefix + b"across/%02d" % index for index in range(40)]
    for at, node in enumerate(nodes):
        versions = [put(node, key, b"v%d" % at).version for key in keys]
        assert versions == [at + 1] * len(keys), f"puts through node {at + 1}"
        for other in nodes:
            found = [get(other, key).record.value for key in keys]
            assert found == [b"v%d" % at] * len(keys), "are visible through every node"
    for node in nodes:
        for key in keys[:8]:
            fails(
                "a conflict has its details through any node",
                lambda: put(node, key, absent=True),
                StatusCode.FAILED_PRECONDITION,
                "PRECONDITION_FAILED",
                current_version=str(len(nodes)),
            )
        results = node.BatchGet(kv_pb2.BatchGetRequest(keys=keys), timeout=DEADLINE_S).results
        assert [result.record.key for result in results] == keys, "a batch over all partitions"
        messages = node.Scan(kv_pb2.ScanRequest(prefix=prefix + b"across/"), timeout=DEADLINE_S)
        scanned = [record.key for message in messages for record in message.records]
        assert scanned == keys, "a scan over all nodes is in order"

    partitions = cluster_stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).partitions
    assert {len(one.replicas) for one in partitions} == {len(nodes)}, "every partition has all replicas"
    for key in keys[:8]:
        # If a leader changes between the calls, repeat them.
        for _ in range(10):
            hints = []
            for node in nodes:
                _, call = node.Get.with_call(kv_pb2.GetRequest(key=key), timeout=DEADLINE_S)
                hints.append(dict(call.initial_metadata()).get("rushkv-leader"))
            leaders = {address for address in hints if address}
            agreed = hints.count(None) == 1 and leaders == {addresses[hints.index(None)]}
            if agreed:
                break
        assert agreed, ("one node leads a key, and the others return its address", hints)
    fails(
        "a call for another cluster",
        lambda: nodes[0].Get(
            kv_pb2.GetRequest(key=keys[0]), timeout=DEADLINE_S, metadata=[("rushkv-cluster-id", "another")]
        ),
        StatusCode.UNAVAILABLE,
        "WRONG_CLUSTER",
        requested_cluster_id="another",
    )
    for number, key in enumerate(keys):
        delete(nodes[number % len(nodes)], key)
    assert [get(nodes[0], key).HasField("record") for key in keys] == [False] * len(keys), "nothing is left"


def check_cluster(stub, count):
    info = stub.Info(cluster_pb2.InfoRequest(), timeout=DEADLINE_S)
    assert info.node_count == count, f"a cluster of {count}"
    assert info.partitions_with_leader == info.partition_count, "every partition has a leader"
    assert list(info.problems) == [], "no problems"
    nodes = stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).nodes
    names = [node.name for node in nodes]
    assert len(names) == count and {info.answered_by.name, info.leader} <= {*names}, ("all nodes are listed", names)
    partitions = stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).partitions
    assert len(partitions) == info.partition_count, "every partition is listed"
    ordered = sorted(partitions, key=lambda partition: partition.first_hash)
    edges = [-1] + [partition.last_hash for partition in ordered]
    assert (
        all(partition.first_hash == edge + 1 for partition, edge in zip(ordered, edges)) and edges[-1] == 2**64 - 1
    ), ("the partitions cover every hash exactly once", edges)
    located = stub.LocateKey(cluster_pb2.LocateKeyRequest(key=b"user:1"), timeout=DEADLINE_S)
    partition = located.partition
    assert partition.first_hash <= located.hash <= partition.last_hash, "the hash of a key is in its partition"
    tagged = [
        stub.LocateKey(cluster_pb2.LocateKeyRequest(key=key), timeout=DEADLINE_S).hash
        for key in (b"a{tag}1", b"b{tag}2")
    ]
    assert tagged[0] == tagged[1], "keys with the same tag have the same hash"
    fails(
        "locate of an empty key",
        lambda: stub.LocateKey(cluster_pb2.LocateKeyRequest(), timeout=DEADLINE_S),
        StatusCode.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
    )
    watch = stub.WatchTopology(cluster_pb2.WatchTopologyRequest(), timeout=DEADLINE_S)
    topology = next(watch)
    watch.cancel()
    # A new cluster raises its version within the first seconds, which increases the epoch.
    is_current = topology.epoch >= info.epoch and len(topology.nodes) == count
    assert is_current, "a watch starts with the current topology"
    assert topology.cluster_id == info.cluster_id, "the topology has the cluster's id"


def check_health(channel):
    """Check grpc.health.v1 with encoded messages, to avoid a dependency. Field 1 is the service, and 1 is SERVING."""
    check = channel.unary_unary("/grpc.health.v1.Health/Check")
    for service in (b"", b"rushkv.RushKV", b"rushkv.v1.Kv", b"rushkv.v1.Cluster"):
        request = bytes([0x0A, len(service)]) + service
        assert check(request, timeout=DEADLINE_S) == b"\x08\x01", f"{service.decode() or 'the server'} is serving"
    with pytest.raises(grpc.RpcError) as raised:
        check(b"\x0a\x04nope", timeout=DEADLINE_S)
    assert raised.value.code() == StatusCode.NOT_FOUND, "an unknown service has no health"


def test_each_node_reports_the_cluster_and_its_health(channels):
    for channel in channels:
        check_cluster(cluster_pb2_grpc.ClusterStub(channel), len(channels))
        check_health(channel)
