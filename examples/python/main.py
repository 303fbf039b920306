"""Raises a score in a secured cluster, without overwriting a concurrent change. ../README.md shows how to run it."""

import os
import pathlib
import sys
import time

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from rushkv.v1 import kv_pb2, kv_pb2_grpc

KEY = b"app/score"
TIMEOUT_SECONDS = 5
ATTEMPTS = 10


def connect():
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(pathlib.Path(os.environ["RUSHKV_CA_FILE"]).read_bytes()),
        grpc.access_token_call_credentials(pathlib.Path(os.environ["RUSHKV_TOKEN_FILE"]).read_text().strip()),
    )
    options = [
        # gRPC would look for the whole list of addresses in the certificate. Each node of the cluster has this name.
        ("grpc.default_authority", "localhost"),
        ("grpc.lb_policy_name", "round_robin"),
    ]
    return grpc.secure_channel("ipv4:" + os.environ["RUSHKV_SERVER"], credentials, options)


def had_no_effect(error):
    """Only the node can promise this. An error without its details comes from the connection or a proxy."""
    status, info = rpc_status.from_call(error), error_details_pb2.ErrorInfo()
    return status is not None and any(it.Unpack(info) for it in status.details) and info.metadata["happened"] == "no"


def raise_score(kv):
    code = grpc.StatusCode
    temporary = (code.FAILED_PRECONDITION, code.UNAVAILABLE, code.DEADLINE_EXCEEDED, code.RESOURCE_EXHAUSTED)
    for attempt in range(1, ATTEMPTS + 1):
        is_writing = False
        try:
            found = kv.Get(kv_pb2.GetRequest(key=KEY), timeout=TIMEOUT_SECONDS)
            score, unchanged = 1, kv_pb2.Precondition(absent=True)
            if found.HasField("record"):
                score, unchanged = int(found.record.value) + 1, kv_pb2.Precondition(etag=found.record.etag)
            is_writing = True
            kv.Put(kv_pb2.PutRequest(key=KEY, value=b"%d" % score, precondition=unchanged), timeout=TIMEOUT_SECONDS)
            return score
        except grpc.RpcError as error:
            if is_writing and not had_no_effect(error):
                sys.exit(f"the score may or may not have changed: {error.details()}")
            if error.code() not in temporary or attempt == ATTEMPTS:
                sys.exit(f"nothing has changed: {error.details()}")
            time.sleep(0.1 * attempt)


with connect() as channel:
    print("the score is", raise_score(kv_pb2_grpc.KvStub(channel)))
