"""The fast path of `redis.call` gives the same replies, effects and read set as the general path."""

from __future__ import annotations

from comity.store.engines.memory import MemoryEngine
from comity.store.scripts.fast_calls import with_fast_path
from comity.store.scripts.overlay import Overlay
from comity.store.state_machine import StateMachine

COMMANDS = (
    "set s 1;INCRBY s 2;GET s;get;LPUSH s x;RPUSH l a b;SADD t a;LRANGE l 0 -1;HSET h f v;HGET h f;SPOP t;"
    "XADD x * f v;DEL s h;EXPIRE l 10;SORT l ALPHA;ZADD z 1 a;ZSCORE z a;SET s 1 BAD;GET missing"
)


def test_fast_path_matches_the_general_path():
    below = StateMachine(1, MemoryEngine()).context
    general, fast = Overlay(below), Overlay(below)
    call = with_fast_path(fast.call, fast, 1000, None)
    for args in [command.encode().split() for command in COMMANDS.split(";")]:
        assert call(args) == general.call(args)
        assert (fast.effects, fast.reads, fast.touched_keys) == (
            general.effects,
            general.reads,
            general.touched_keys,
        )


def test_fast_path_passes_on_foreign_keys_excess_writes_and_all_commands_after_select():
    overlay = Overlay(StateMachine(1, MemoryEngine()).context)
    call = with_fast_path(lambda args: b"general", overlay, 6, lambda key: key == b"k")
    commands = ("SET k 1", "SET k 2", "GET other", "GET k", "select 1", "GET k")
    replies = [call(command.encode().split()) for command in commands]
    assert replies == [b"+OK\r\n", b"general", b"general", b"$1\r\n1\r\n", b"general", b"general"]
