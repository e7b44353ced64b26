"""The methods of etcd's API, by their paths in gRPC and in the JSON gateway."""

from typing import Any, NamedTuple

from aetcd.rpc import rpc_pb2

from comity.etcd.wire.calls import CallError, Code


class Method(NamedTuple):
    """A method, with the protobuf classes of its messages."""

    name: str
    request: Any
    response: Any
    is_streaming: bool


BY_GRPC_PATH = {
    f"/{service.full_name}/{method.name}".encode(): Method(
        method.name,
        getattr(rpc_pb2, method.input_type.name),
        getattr(rpc_pb2, method.output_type.name),
        method.server_streaming,
    )
    for service in rpc_pb2.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
BY_NAME = {method.name: method for method in BY_GRPC_PATH.values()}

JSON_PREFIXES = ("v3", "v3beta")
_JSON_NAMES = {
    "kv/range": "Range",
    "kv/put": "Put",
    "kv/deleterange": "DeleteRange",
    "kv/txn": "Txn",
    "kv/compaction": "Compact",
    "watch": "Watch",
    "lease/grant": "LeaseGrant",
    "lease/keepalive": "LeaseKeepAlive",
    "lease/revoke": "LeaseRevoke",
    "lease/timetolive": "LeaseTimeToLive",
    "lease/leases": "LeaseLeases",
    "kv/lease/revoke": "LeaseRevoke",
    "kv/lease/timetolive": "LeaseTimeToLive",
    "kv/lease/leases": "LeaseLeases",
    "cluster/member/list": "MemberList",
    "maintenance/alarm": "Alarm",
    "maintenance/status": "Status",
    "maintenance/defragment": "Defragment",
    "auth/status": "AuthStatus",
    "auth/authenticate": "Authenticate",
}
BY_JSON_PATH = {
    f"/{prefix}/{path}": BY_NAME[name] for prefix in JSON_PREFIXES for path, name in _JSON_NAMES.items()
}


def unimplemented(path: str) -> CallError:
    """Return the refusal of a method that has no handler."""
    return CallError(
        Code.UNIMPLEMENTED,
        f"comity does not implement {path[:200]}, and nothing was changed; "
        "it serves etcd's keys, watches and leases, and the comity command manages the cluster",
    )
