"""Makes every call of rushkv.v1 with a stock client, and checks the details of each error.

    python check_v1.py HOST:PORT [HOST:PORT ...]

Works with a single-node cluster, or with all nodes of a cluster, and leaves no keys behind. Exits with 1 if a check
fails.
"""

import argparse
import time
import uuid

import grpc
from grpc import StatusCode
from support import ROOT, Checks, connected, generate

generate(ROOT / "proto", "rushkv/v1/kv.proto", "rushkv/v1/cluster.proto")
from rushkv.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc  # noqa: E402

DEADLINE_S = 10
MIB = 1024 * 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="+", metavar="HOST:PORT")
    arguments = parser.parse_args()
    checks = Checks()
    with connected(arguments.addresses) as channels:
        nodes = [kv_pb2_grpc.KvStub(channel) for channel in channels]
        kv = nodes[0]
        prefix = f"check-v1-{uuid.uuid4()}/".encode()
        single(checks, kv, prefix)
        limits(checks, kv, prefix)
        batches(checks, kv, prefix)
        scans(checks, kv, prefix)
        transactions_and_watches(checks, nodes, prefix)
        for channel in channels:
            cluster(checks, cluster_pb2_grpc.ClusterStub(channel), len(channels))
            health(checks, channel)
        if len(nodes) > 1:
            stub = cluster_pb2_grpc.ClusterStub(channels[0])
            across(checks, nodes, prefix, stub, arguments.addresses)
    checks.end()


def put(kv, key, value=b"v", **precondition):
    precondition = kv_pb2.Precondition(**precondition) if precondition else None
    return kv.Put(kv_pb2.PutRequest(key=key, value=value, precondition=precondition), timeout=DEADLINE_S)


def delete(kv, key, **precondition):
    precondition = kv_pb2.Precondition(**precondition) if precondition else None
    return kv.Delete(kv_pb2.DeleteRequest(key=key, precondition=precondition), timeout=DEADLINE_S)


def get(kv, key, consistency=kv_pb2.CONSISTENCY_LINEARIZABLE):
    return kv.Get(kv_pb2.GetRequest(key=key, consistency=consistency), timeout=DEADLINE_S)


def transactions_and_watches(checks, nodes, prefix):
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
    checks.equal("a watch starts with the present records", present, [(alice, b"10")])
    transfer = kv_pb2.TxnRequest(
        conditions=[{"key": alice, "value": b"10"}],
        then=[{"add": {"key": alice, "delta": -3}}, {"add": {"key": bob, "delta": 3}}],
        otherwise=[{"get": {"key": alice}}],
    )
    done = nodes[-1].Txn(transfer, timeout=DEADLINE_S)
    checks.equal("a transaction runs", (done.succeeded, [it.add.value for it in done.results]), (True, [7, 3]))
    for kv in nodes:
        again = kv.Txn(transfer, timeout=DEADLINE_S)
        checks.equal("its condition then fails", (again.succeeded, again.results[0].get.record.value), (False, b"7"))
    events = next(message.events for message in messages if message.events)
    checks.equal("its events arrive together", [event.revision for event in events], [done.revision] * 2)
    messages.cancel()
    messages, missed, _ = until_synced(nodes[-1], position)
    checks.equal("a watch resumes on any node", missed, [(alice, b"7"), (bob, b"3")])
    messages.cancel()
    carol = prefix + b"{2}/carol"
    transfer.conditions[0].value, transfer.then[1].add.key = b"7", carol
    done = nodes[0].Txn(transfer, timeout=DEADLINE_S)
    checks.equal("a transaction on two tags runs", (done.succeeded, [it.add.value for it in done.results]), (True, [4, 3]))
    for key in (alice, bob, carol):
        delete(nodes[0], key)


def single(checks, kv, prefix):
    key = prefix + b"\x00\xffbytes"
    checks.equal("get of a missing key has no record", get(kv, key).HasField("record"), False)
    first = put(kv, key, b"one", absent=True)
    checks.equal("the first put makes version 1", first.version, 1)
    checks.fails(
        "put of an existing key that must be absent",
        lambda: put(kv, key, absent=True),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="1",
    )
    second = put(kv, key, b"two", version=1)
    checks.equal("a put with the right version creates the next one", second.version, 2)
    checks.true("revisions increase", second.revision > first.revision, f"{first} {second}")
    written = kv_pb2.Record(
        key=key, value=b"two", version=2, create_revision=first.revision, mod_revision=second.revision, etag=second.etag
    )
    checks.equal("linearizable get", get(kv, key).record, written)
    stale, until = None, time.monotonic() + DEADLINE_S
    while stale != written and time.monotonic() < until:  # the replica may lag
        stale = get(kv, key, kv_pb2.CONSISTENCY_STALE).record
    checks.equal("stale get, after a while", stale, written)
    checks.fails(
        "put with an old version",
        lambda: put(kv, key, version=1),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="2",
    )
    checks.fails(
        "delete with an old version",
        lambda: delete(kv, key, version=1),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="2",
    )
    deleted = delete(kv, key, version=2)
    checks.true("delete", deleted.existed and deleted.revision > second.revision, repr(deleted))
    checks.equal("delete again finds nothing", delete(kv, key).existed, False)
    checks.fails(
        "put with the version of a deleted key",
        lambda: put(kv, key, version=2),
        StatusCode.FAILED_PRECONDITION,
        "PRECONDITION_FAILED",
        current_version="0",
    )
    checks.equal("a key that is created again starts at version 1", put(kv, key).version, 1)
    delete(kv, key)


def limits(checks, kv, prefix):
    key = prefix + b"limits"
    invalid = (StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT")
    large = (StatusCode.INVALID_ARGUMENT, "TOO_LARGE")
    checks.fails("put of an empty key", lambda: put(kv, b""), *invalid)
    checks.fails("get of an empty key", lambda: get(kv, b""), *invalid)
    checks.fails("delete of an empty key", lambda: delete(kv, b""), *invalid)
    checks.fails("put of a key over the limit", lambda: put(kv, b"k" * 4097), *large, limit="4096", size="4097")
    checks.fails("get of a key over the limit", lambda: get(kv, b"k" * 4097), *large)
    checks.fails("put of a value over the limit", lambda: put(kv, key, bytes(MIB + 1)), *large, limit=str(MIB))
    checks.fails("put of 3.5 MiB", lambda: put(kv, key, bytes(7 * MIB // 2)), *large)
    checks.fails("put of 5 MiB", lambda: put(kv, key, bytes(5 * MIB)), *large)
    checks.fails("put with version 0", lambda: put(kv, key, version=0), *invalid)
    checks.fails("put with absent = false", lambda: put(kv, key, absent=False), *invalid)
    checks.fails("delete with absent", lambda: delete(kv, key, absent=True), *invalid)
    checks.fails("get with an unknown consistency", lambda: get(kv, key, 7), *invalid)
    checks.equal("the failed calls wrote nothing", get(kv, key).HasField("record"), False)

    longest = (prefix + b"k" * 4096)[:4096]
    checks.equal("the largest key and value", put(kv, longest, bytes(MIB)).version, 1)
    checks.equal("are returned completely", len(get(kv, longest).record.value), MIB)
    checks.true("and can be deleted", delete(kv, longest).existed)


def batches(checks, kv, prefix):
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
    checks.equal("a batch of puts", [outcome.put.version for outcome in outcomes], [1] * len(keys))
    results = read(keys)
    checks.equal("can be read in the same order", [result.record.value for result in results], keys)

    outcomes = write(
        put_of(keys[0], b"new", version=1), put_of(keys[1], absent=True), delete_of(keys[2]), delete_of(keys[2])
    )
    checks.equal(
        "each operation has its own outcome",
        [outcome.WhichOneof("outcome") for outcome in outcomes],
        ["put", "error", "delete", "delete"],
    )
    error = outcomes[1].error
    checks.equal(
        "the failed operation has an error",
        (error.reason, error.happened, error.code, error.metadata["current_version"]),
        ("PRECONDITION_FAILED", "no", StatusCode.FAILED_PRECONDITION.value[0], "1"),
    )
    checks.equal("one key, in order", [outcomes[2].delete.existed, outcomes[3].delete.existed], [True, False])
    results = read([keys[0], keys[2], keys[1]])
    checks.equal(
        "the other operations were applied",
        [result.WhichOneof("result") for result in results],
        ["record", "not_found", "record"],
    )

    large = (StatusCode.INVALID_ARGUMENT, "TOO_LARGE")
    checks.fails("4097 operations", lambda: write(*[put_of(keys[0])] * 4097), *large, limit="4096")
    checks.fails("3 MiB of values", lambda: write(*[put_of(key, bytes(MIB)) for key in keys[:3]]), *large)
    checks.fails("4097 keys", lambda: read([keys[0]] * 4097), *large, limit="4096")
    checks.fails(
        "an empty operation",
        lambda: write(put_of(keys[3], b"bad batch"), kv_pb2.WriteOperation()),
        StatusCode.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        index="1",
    )
    checks.equal("rejects the whole batch", read([keys[3]])[0].record.value, keys[3])

    for key in keys[:4]:
        write(put_of(key, bytes(MIB)))
    kinds = [result.WhichOneof("result") for result in read(keys[:4])]
    checks.equal("a full response marks the keys that it omits", kinds, ["record", "record", "not_read", "not_read"])
    existed = [outcome.delete.existed for outcome in write(*[delete_of(key) for key in keys])]
    checks.equal("a batch of deletes", existed, [True] * len(keys))


def scans(checks, kv, prefix):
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
        checks.equal(f"scan, reverse {reverse}", keys_of(messages), expected)
        checks.equal("the last message has no token", messages[-1].page_token, b"")
        token = messages[0].page_token
        rest = scan(prefix=prefix, reverse=reverse, page_token=token)
        checks.equal("continues after the first message", keys_of(rest), expected[len(messages[0].records) :])
    checks.fails(
        "a token of the other direction",
        lambda: scan(prefix=prefix, page_token=token),
        StatusCode.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
    )
    checks.equal("values are included", [r.value for m in scan(prefix=prefix) for r in m.records], keys)
    only = scan(prefix=prefix, keys_only=True, limit=7)
    checks.equal("limit", keys_of(only), keys[:7])
    checks.true("keys only", not any(record.value for message in only for record in message.records))
    checks.true("a limit leaves a token", only[-1].page_token != b"")
    checks.equal("start and end", keys_of(scan(start=keys[5], end=keys[8])), keys[5:8])
    checks.equal("an empty range", keys_of(scan(start=keys[8], end=keys[5])), [])
    invalid = (StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT")
    checks.fails("prefix and start", lambda: scan(prefix=prefix, start=keys[0]), *invalid)
    checks.fails("an invalid token", lambda: scan(prefix=prefix, page_token=b"?"), *invalid)
    for at in range(0, len(keys), 1000):
        deletes = [kv_pb2.WriteOperation(delete=kv_pb2.DeleteRequest(key=key)) for key in keys[at : at + 1000]]
        kv.BatchWrite(kv_pb2.BatchWriteRequest(operations=deletes), timeout=DEADLINE_S)
    checks.equal("nothing is left", keys_of(scan(prefix=prefix)), [])


def across(checks, nodes, prefix, cluster_stub, addresses):
    """Check that any node serves any key with the same details, and names the key's leader."""
    keys = [prefix + b"across/%02d" % index for index in range(40)]
    for at, node in enumerate(nodes):
        versions = [put(node, key, b"v%d" % at).version for key in keys]
        checks.equal(f"puts through node {at + 1}", versions, [at + 1] * len(keys))
        for other in nodes:
            found = [get(other, key).record.value for key in keys]
            checks.equal("are visible through every node", found, [b"v%d" % at] * len(keys))
    for node in nodes:
        for key in keys[:8]:
            checks.fails(
                "a conflict has its details through any node",
                lambda: put(node, key, absent=True),
                StatusCode.FAILED_PRECONDITION,
                "PRECONDITION_FAILED",
                current_version=str(len(nodes)),
            )
        results = node.BatchGet(kv_pb2.BatchGetRequest(keys=keys), timeout=DEADLINE_S).results
        checks.equal("a batch over all partitions", [result.record.key for result in results], keys)
        messages = node.Scan(kv_pb2.ScanRequest(prefix=prefix + b"across/"), timeout=DEADLINE_S)
        scanned = [record.key for message in messages for record in message.records]
        checks.equal("a scan over all nodes is in order", scanned, keys)

    partitions = cluster_stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).partitions
    checks.equal("every partition has all replicas", {len(one.replicas) for one in partitions}, {len(nodes)})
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
        checks.true("one node leads a key, and the others return its address", agreed, repr(hints))
    checks.fails(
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
    checks.equal("nothing is left", [get(nodes[0], key).HasField("record") for key in keys], [False] * len(keys))


def cluster(checks, stub, count):
    info = stub.Info(cluster_pb2.InfoRequest(), timeout=DEADLINE_S)
    checks.equal(f"a cluster of {count}", info.node_count, count)
    checks.equal("every partition has a leader", info.partitions_with_leader, info.partition_count)
    checks.equal("no problems", list(info.problems), [])
    nodes = stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).nodes
    names = [node.name for node in nodes]
    checks.true(
        "all nodes are listed", len(names) == count and {info.answered_by.name, info.leader} <= {*names}, repr(names)
    )
    partitions = stub.Overview(cluster_pb2.OverviewRequest(), timeout=DEADLINE_S).partitions
    checks.equal("every partition is listed", len(partitions), info.partition_count)
    ordered = sorted(partitions, key=lambda partition: partition.first_hash)
    edges = [-1] + [partition.last_hash for partition in ordered]
    checks.true(
        "the partitions cover every hash exactly once",
        all(partition.first_hash == edge + 1 for partition, edge in zip(ordered, edges)) and edges[-1] == 2**64 - 1,
        repr(edges),
    )
    located = stub.LocateKey(cluster_pb2.LocateKeyRequest(key=b"user:1"), timeout=DEADLINE_S)
    partition = located.partition
    checks.true("the hash of a key is in its partition", partition.first_hash <= located.hash <= partition.last_hash)
    tagged = [
        stub.LocateKey(cluster_pb2.LocateKeyRequest(key=key), timeout=DEADLINE_S).hash
        for key in (b"a{tag}1", b"b{tag}2")
    ]
    checks.equal("keys with the same tag have the same hash", tagged[0], tagged[1])
    checks.fails(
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
    checks.true("a watch starts with the current topology", is_current)
    checks.equal("the topology has the cluster's id", topology.cluster_id, info.cluster_id)


def health(checks, channel):
    """Check grpc.health.v1 with encoded messages, to avoid a dependency. Field 1 is the service, and 1 is SERVING."""
    check = channel.unary_unary("/grpc.health.v1.Health/Check")
    for service in (b"", b"rushkv.RushKV", b"rushkv.v1.Kv", b"rushkv.v1.Cluster"):
        request = bytes([0x0A, len(service)]) + service
        checks.equal(f"{service.decode() or 'the server'} is serving", check(request, timeout=DEADLINE_S), b"\x08\x01")
    try:
        check(b"\x0a\x04nope", timeout=DEADLINE_S)
        checks.true("an unknown service has no health", False)
    except grpc.RpcError as error:
        checks.equal("an unknown service has no health", error.code(), StatusCode.NOT_FOUND)


if __name__ == "__main__":
    main()
