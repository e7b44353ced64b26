"""Each call that comity leaves out is refused with the command to use instead."""

import re
from functools import cache
from itertools import takewhile

import pytest
from tests.support.cli_output import output_of
from tests.unit.etcd.wire.memory_port import GrpcClient, MemoryPort, Wire, in_loop, post

from comity.etcd.wire import methods
from comity.etcd.wire.calls import Code

LEFT_OUT = [
    path.decode()
    for path, method in methods.BY_GRPC_PATH.items()
    if method not in methods.BY_JSON_PATH.values() or method.name == "Defragment"
]
JSON_PATHS = {
    "/v3/maintenance/snapshot": "backup run",
    "/v3/maintenance/hash": "scrub",
    "/v3/maintenance/transfer-leadership": "member transfer",
    "/v3/cluster/member/add": "member add",
    "/v3beta/cluster/member/remove": "member remove",
    "/v3/auth/enable": "user add --close-default",
    "/v3/auth/user/changepw": "user password",
    "/v3/auth/user/grant": "user add",
    "/v3/auth/role/list": "user add",
    "/v3/something/new": "manual etcd-api",
    "/v2/keys/a": "etcd",
}


def assert_names_commands(text):
    named = re.findall(r"`comity ([^`]+)`", text)
    assert named, text
    for each in named:
        command, _, flag = each.partition(" --")
        assert flag in help_of(command), text


@cache
def help_of(command):
    """`comity cli` would send a Redis command, with `--help` as its last word, so leave that out."""
    return output_of(*takewhile(str.islower, command.split()), "--help")


@in_loop
async def test_each_refusal_of_grpc_names_a_command_of_its_own():
    client = GrpcClient(MemoryPort())
    for path in LEFT_OUT:
        code, text = client.status(await client.call(path, b""))
        assert (code, "comity manual" in text) == (Code.UNIMPLEMENTED, False), text
        assert_names_commands(text)


@pytest.mark.parametrize("path", JSON_PATHS)
@in_loop
async def test_refusal_of_json_names_the_command(path):
    _, [body] = await post(Wire(MemoryPort()), path, {})
    assert f"`comity {JSON_PATHS[path]}`" in body["message"]
    assert_names_commands(body["message"])
