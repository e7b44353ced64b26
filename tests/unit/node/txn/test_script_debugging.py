"""A script that follows SCRIPT DEBUG is meant for a debugger, and does not run."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.store.scripts.lua import sha_of

DELETE = b"return redis.call('DEL', 'k')"
LIBRARY = b"#!lua name=l\nredis.register_function('f', function() %b end)" % DELETE
EVAL = ("EVAL", DELETE, 1, "k")


@pytest.fixture(scope="module")
def cluster():
    cluster = started(1)
    client = Client(cluster)
    assert client.pipeline(("SCRIPT", "LOAD", DELETE), ("FUNCTION", "LOAD", LIBRARY)) == [
        sha_of(DELETE),
        b"l",
    ]
    return cluster


@pytest.mark.parametrize("mode", ["yes", "SYNC"])
@pytest.mark.parametrize("call", [EVAL, ("EVALSHA", sha_of(DELETE), 1, "k"), ("FCALL", "f", 1, "k")])
def test_scripts_are_refused_alone_in_pipelines_and_in_transactions(cluster, mode, call):
    client = Client(cluster)
    _, *refusals = client.pipeline("SET k 1", f"SCRIPT DEBUG {mode}", call, call, call)
    assert all("no script debugger" in each for each in [*refusals, client(call)])
    replies = client.pipeline(*["MULTI", call, "EXEC"] * 2)
    assert all(each.startswith("EXECABORT") for each in replies[2::3])
    assert client("GET k") == b"1"
    assert Client(cluster)(call) == 1


@pytest.mark.parametrize(("command", "reply"), [("SCRIPT DEBUG no", OK), ("RESET", b"RESET")])
def test_scripts_run_again_when_debugging_is_turned_off(cluster, command, reply):
    assert Client(cluster).pipeline("SET k 1", "SCRIPT DEBUG YES", command, EVAL)[2:] == [reply, 1]
