"""Calls a server with only the descriptor set from `make proto`, as grpcurl -protoset does."""

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from harness import binary, run


def test_a_client_reads_and_writes(node, scratch):
    run(["sh", "-c", '"$0" --generate protoset > rushkv.pb', binary("rushkv")], cwd=scratch)
    descriptors = descriptor_pb2.FileDescriptorSet.FromString((scratch / "rushkv.pb").read_bytes())
    pool = descriptor_pool.DescriptorPool()
    for file in descriptors.file:
        pool.Add(file)

    def message(name, **fields):
        return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))(**fields)

    with grpc.insecure_channel(node.address) as channel:

        def call(service, method, **fields):
            described = pool.FindServiceByName(service).methods_by_name[method]
            answer = message_factory.GetMessageClass(described.output_type)
            stub = channel.unary_unary(
                f"/{service}/{method}",
                request_serializer=lambda request: request.SerializeToString(),
                response_deserializer=answer.FromString,
            )
            return stub(message(described.input_type.full_name, **fields), timeout=10)

        assert call("rushkv.v1.Kv", "Put", key=b"protoset", value=b"yes").version == 1
        assert call("rushkv.v1.Kv", "Get", key=b"protoset").record.value == b"yes"
        assert call("rushkv.RushKV", "Delete", key="protoset").success
        assert call("rushkv.v1.Cluster", "Info").node_count == 1
