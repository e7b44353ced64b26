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


_RULES = "comity has no roles; give each user its rules with `comity user add`"
_ADVICE = {
    "snapshot": "back up the cluster with `comity backup run`",
    "hash": "compare the replicas with `comity scrub`",
    "defragment": "the nodes free space by themselves after a compaction; see `comity status`",
    "moveleader": "use `comity member transfer`",
    "transferleadership": "use `comity member transfer`",
    "downgrade": "see whether a rollback is possible with `comity upgrade status`",
    "memberadd": "start another front with `comity etcd`, or add a node with `comity member add`",
    "memberremove": "a front leaves when it stops; remove a node with `comity member remove`",
    "memberupdate": "use `comity etcd --advertise` for a front, or `comity member update` for a node",
    "memberpromote": "promote a node with `comity member promote`",
    "authenable": "require logins with `comity user add --close-default`",
    "authdisable": "admit clients without a login by `comity cli ACL SETUSER default on nopass`",
    "useradd": "use `comity user add`",
    "userget": "use `comity user list`",
    "userlist": "use `comity user list`",
    "userdelete": "use `comity user remove`",
    "userchange": "use `comity user password`",
    "usergrant": _RULES,
    "userrevoke": _RULES,
    "role": _RULES,
}
"""What to do instead of a method, by a part of its path's letters, which fits both gRPC and JSON."""
_OTHER_ADVICE = "`comity manual etcd-api` lists the calls that it serves"
NO_V2_API = "`comity etcd` has no v2 API, and nothing was changed; switch the client to the API under /v3/"


def unimplemented(path: str) -> CallError:
    """Return the refusal of a method that has no handler."""
    path = path[:200]
    letters = "".join(filter(str.isalpha, path)).lower()
    advice = next((text for part, text in _ADVICE.items() if part in letters), _OTHER_ADVICE)
    return CallError(
        Code.UNIMPLEMENTED, f"comity does not implement {path}, and nothing was changed; {advice}"
    )
