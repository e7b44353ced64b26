"""Generated calls of every Lua function return the same in comity as in Valkey. Needs valkey-server 9."""

import random
import re

import pytest
from tests.differential.lua_calls import FUNCTIONS, LIST_FUNCTIONS, generate, script_of
from tests.differential.servers import valkey_program
from tests.support.memory_client import started
from tests.support.reference_server import Redis, running
from tests.support.replies import parse_reply

pytestmark = [
    pytest.mark.skipif(valkey_program() is None, reason="valkey-server 9 is not installed"),
    pytest.mark.no_processes,
]

LENIENT = (
    *("bit.", "struct.", "cjson.decode", "cjson.encode_", "cmsgpack.unpack"),
    *("collectgarbage", "getmetatable", "setmetatable", "load", "unpack", "table.sort"),
    *("redis.acl_check_cmd", "redis.set", "coroutine.create", "coroutine.wrap"),
)
"""The functions that accept some arguments which Valkey rejects. Scripts of users may rely on that."""


@pytest.fixture(scope="module")
def valkey():
    for port in running(valkey_program()):
        client = Redis(port, 2)
        with client.socket:
            yield client


@pytest.fixture(scope="module")
def cluster():
    return started(1)


def test_every_function_is_generated(valkey):
    (reply,) = valkey.run([[b"EVAL", LIST_FUNCTIONS.encode(), b"0"]])
    assert {name.decode() for name in parse_reply(reply)} == set(FUNCTIONS)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_calls_return_the_same(valkey, cluster, name):
    rng, count = random.Random(name), 200 if name.startswith(("struct", "cjson", "cmsgpack", "redis")) else 40
    bodies = list(dict.fromkeys(generate(name, rng) for _ in range(count)))
    commands = [[b"EVAL", script_of(body), b"0"] for body in bodies]
    differences = []
    for body, command, reply in zip(bodies, commands, valkey.run(commands), strict=True):
        expected, found = parse_reply(reply), parse_reply(cluster.call(1, tuple(command), within_ms=1000))
        is_rejected = expected == b"error" or (expected.endswith(b'2="error"}') and "ud83d" in body)
        if found != expected and not (is_rejected and name.startswith(LENIENT)):
            differences.append(f"{body}: {found!r}, but {expected!r} in Valkey")
    assert not differences, "\n".join(differences[:5])


@pytest.mark.parametrize(
    "call",
    [
        *("bit.band()", "bit.bor(1, 2, {})", "bit.lshift(1)", "bit.bnot('x')", "bit.tohex(1, nil)"),
        *("struct.pack()", "struct.pack('?')", "struct.pack('i33', 1)", "struct.pack('bxd', 1, 'x')"),
        *("struct.pack('s')", "struct.size({})", "struct.unpack('i')", "struct.unpack('i', 'a')"),
        *("struct.unpack('s', 'a')", "struct.unpack('c0', 'a')", "struct.unpack('b', 'a', 0)"),
        *("struct.unpack('b', 'a', type)", "struct.unpack(('b'):rep(8000), ('a'):rep(8000))"),
        *("cjson.decode('[[')", "cjson.decode({})", "cjson.encode({{type}})", "cjson.encode()"),
        *("cmsgpack.unpack('\\145\\146')", "cmsgpack.unpack_one('\\193')", "cmsgpack.unpack_one('a', {})"),
        *("cmsgpack.unpack_limit('\\193', 0)", "cmsgpack.pack()", "math.random({})"),
    ],
)
def test_errors_of_libraries_name_the_function_and_the_line(valkey, cluster, call):
    command = [b"EVAL", f"local function f()\n local found = {call}\n end\n f()".encode(), b"0"]
    (expected,) = valkey.run([command])
    assert b"user_script:2: " in expected
    found = re.sub(rb"\w{40}, ", b"", cluster.call(1, tuple(command), within_ms=1000))  # The SHA-1.
    assert found.decode() == expected.decode()
