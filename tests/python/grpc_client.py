"""Calls a node with grpcio and stubs generated from the published .proto files.

    grpc_client.py ADDRESS TOPIC

Takes the same BUSBAR_* variables as the `busbar` command. Asks for its principal, creates TOPIC, and prints one JSON
object: the principal if it got one, and the status of the last call.
"""

import json
import os
import sys
from pathlib import Path

import grpc

PROTO_DIR = Path(__file__).resolve().parents[2] / "proto" / "proto"
TIMEOUT_SECONDS = 30


def file_named_by(variable: str) -> bytes | None:
    path = os.environ.get(variable)
    return Path(path).read_bytes() if path else None


def open_channel(address: str) -> grpc.Channel:
    options = [("grpc.enable_http_proxy", 0)]
    ca = file_named_by("BUSBAR_TLS_CA")
    if ca is None:
        return grpc.insecure_channel(address, options)
    credentials = grpc.ssl_channel_credentials(ca, file_named_by("BUSBAR_TLS_KEY"), file_named_by("BUSBAR_TLS_CERT"))
    if token := os.environ.get("BUSBAR_TOKEN"):
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    return grpc.secure_channel(address, credentials, options)


def main(address: str, topic: str) -> None:
    sys.path.append(str(PROTO_DIR))
    users, user_services = grpc.protos_and_services("busbar/ops/v1/users.proto")
    admin, admin_services = grpc.protos_and_services("busbar/v1/admin.proto")
    result = {"code": "OK", "details": ""}
    with open_channel(address) as channel:
        try:
            caller = user_services.UsersStub(channel).WhoAmI(users.WhoAmIRequest(), timeout=TIMEOUT_SECONDS)
            result["principal"] = caller.principal
            request = admin.CreateTopicRequest(name=topic, partitions=1, config={"replicas": 1})
            admin_services.AdminStub(channel).CreateTopic(request, timeout=TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            result.update(code=error.code().name, details=error.details())
    print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
