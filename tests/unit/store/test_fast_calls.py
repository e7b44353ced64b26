"""The fast path of `redis.call` gives the same replies, replicated state and read set as the general path."""

from __future__ import annotations

import pytest

from comity.formats.versions import WITH_DATABASES
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.scripts.effects import effects, encode_effects
from comity.store.scripts.fast_calls import with_fast_path
from comity.store.scripts.lua import Lua, Program, sha_of
from comity.store.scripts.overlay import Overlay
from comity.store.state_machine import StateMachine

COMMANDS = (
    "set s 1;INCRBY s 2;GET s;get;LPUSH s x;RPUSH l a b;SADD t a;LRANGE l 0 -1;HSET h f v;HGET h f;SPOP t;"
    "XADD x * f v;XADD x * g w;EXISTS s;EXISTS s h;"
    "DEL s h;EXPIRE l 10;SORT l ALPHA;ZADD z 1 a;ZSCORE z a;SET s 1 BAD;GET missing"
)


NO_OPS = (
    "DEL none;UNLINK none;LREM l 0 none;SADD u a;SREM u none;XDEL x 1-1;XTRIM x MAXLEN 9;ZREM z none;"
    "ZREMRANGEBYRANK z 5 6;ZREMRANGEBYSCORE z 5 6;LPOP none;RPOP none 2;ZPOPMIN none;ZPOPMAX none"
)
CHANGES = (
    "LREM l 0 a;SADD u b c;SREM u a;XTRIM x MAXLEN 1;ZADD z 2 b 3 c 4 d 5 e 6 f 7 g;ZREM z a;"
    "ZREMRANGEBYRANK z 0 0;ZREMRANGEBYSCORE z 3 3;LPOP l;ZPOPMIN z;ZPOPMAX z;SET d 1;DEL d;ZADD z 9 e"
)
STATE = "XRANGE x - +;LRANGE l 0 -1;SMEMBERS u;SMEMBERS t;ZRANGE z 0 -1 WITHSCORES;EXISTS d s h;PTTL l"


def parse(commands):
    return [command.encode().split() for command in commands.split(";")]


def new_context(cluster_format):
    context = StateMachine(1, MemoryEngine()).context
    context.format, context.now_ms = cluster_format, 1000
    return context


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("cluster_format", [WITH_DATABASES - 1, WITH_DATABASES])
def test_fast_path_matches_the_general_path(cluster_format, protocol):
    general, fast = Overlay(new_context(cluster_format)), Overlay(new_context(cluster_format))
    call = with_fast_path(fast.call, fast, 10_000, None)
    general.set_protocol(protocol)
    fast.set_protocol(protocol)
    for args in parse(f"{COMMANDS};SADD u a;{NO_OPS};{CHANGES}"):
        assert call(args) == general.call(args)
        assert (fast.reads, fast.touched_keys) == (general.reads, general.touched_keys)
    expected = [general.call(args) for args in parse(STATE)]
    for overlay in (general, fast):
        replica = new_context(cluster_format)
        replica.index, replica.now_ms = 1, 2000  # The entry is logged later than the run.
        assert effects(replica, encode_effects([], overlay.effects, overlay.now_ms)) == b"+OK\r\n"
        replica.now_ms = overlay.now_ms
        replica.set_protocol(protocol)
        assert [execute(replica, args) for args in parse(STATE)] == expected


@pytest.mark.parametrize("protocol", [2, 3])
def test_write_that_changes_nothing_is_validated_but_not_replicated(protocol):
    overlay = Overlay(new_context(WITH_DATABASES))
    overlay.set_protocol(protocol)
    call = with_fast_path(overlay.call, overlay, 10_000, None)
    setup = parse("RPUSH l a;SADD u a;XADD x * f v;ZADD z 1 a")
    for args in setup + parse(NO_OPS):
        call(args)
    assert overlay.effects == setup
    assert b"none" in overlay.reads.keys() & overlay.touched_keys


def test_fast_path_passes_on_foreign_keys_excess_writes_and_all_commands_after_select():
    overlay = Overlay(StateMachine(1, MemoryEngine()).context)
    call = with_fast_path(lambda args: b"general", overlay, 6, lambda key: key == b"k")
    commands = ("SET k 1", "SET k 2", "GET other", "GET k", "select 1", "GET k")
    replies = [call(command.encode().split()) for command in commands]
    assert replies == [b"+OK\r\n", b"general", b"general", b"$1\r\n1\r\n", b"general", b"general"]


def run_script(lua, text, args, call, overlay):
    overlay.set_protocol(2)
    return lua.run(Program(sha_of(text), text), [], args, call, overlay.set_protocol, 3, bytes)


@pytest.mark.parametrize("protocol", [2, 3])
def test_scripts_see_the_same_hashes_and_scores_on_both_paths(protocol):
    context, lua = new_context(WITH_DATABASES), Lua(print)
    many = " ".join(f"f{number} v" for number in range(300))
    setup = (
        f"HSET small a 1 b 2;HSET many {many};HSET wide a {'x' * 9000};SET s 1;"
        "HSET ttl a 1 b 2;HPEXPIRE ttl 5 FIELDS 1 a;HSET gone a 1;PEXPIRE gone 5;ZADD z -0 minus 1 one"
    )
    assert not any(execute(context, args).startswith(b"-") for args in parse(setup))
    context.now_ms += 10
    general, fast = Overlay(context), Overlay(context)
    call = with_fast_path(fast.call, fast, 10_000, None)
    text = b"redis.setresp(%d) return {redis.pcall(unpack(ARGV))}" % protocol
    reads = ";".join(
        f"HMGET {key} a none b a f7;HGETALL {key};HMGET {key} {many}"
        for key in ("small", "many", "wide", "s", "ttl", "gone", "none")
    )
    marks = "ZADD z 0 minus;ZADD z 0 one;ZADD z 0 new;ZADD z 0 new;ZADD s 0 a;ZRANGE z 0 -1 WITHSCORES"
    for args in parse(f"{reads};{marks}"):
        assert run_script(lua, text, args, call, fast) == run_script(lua, text, args, general.call, general)
    assert fast.reads == general.reads
    assert fast.effects == general.effects[:-1] == parse(marks)[:3]


def test_numbers_among_the_arguments_of_a_call_keep_their_places():
    overlay, lua = Overlay(new_context(WITH_DATABASES)), Lua(print)
    run_script(lua, b"redis.call('RPUSH', 'l', 1, '1', 1, 0.5, 'a', 0, 1)", [], overlay.call, overlay)
    assert overlay.effects == parse("RPUSH l 1 1 1 0.5 a 0 1")
    reply = run_script(lua, b"return redis.pcall('RPUSH', 'l', 1, true)", [], overlay.call, overlay)
    assert reply.startswith(b"-ERR Command arguments must be strings or integers")


@pytest.mark.parametrize(
    ("element", "backwards", "reply", "visits"),
    [("b", False, b":1\r\n", 2), ("b", True, b":2\r\n", 3), ("none", True, b"$-1\r\n", 5)],
)
def test_search_of_a_short_list_counts_the_elements_up_to_the_match(element, backwards, reply, visits):
    context = new_context(WITH_DATABASES)
    push, search = parse(f"RPUSH l a b b c d;LPOS l {element} RANK {-1 if backwards else 1}")
    execute(context, push)
    context.reset_work_counters()
    assert execute(context, search) == reply
    assert context.read_counters[2] == visits
