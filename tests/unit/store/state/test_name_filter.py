"""KEYS and SCAN reply as if they decoded every record, but decode only those whose names match."""

from itertools import product
from random import Random

import pytest

from comity.formats.resp import array
from comity.store.commands.keys import type_of
from comity.store.compat import glob
from comity.store.compat.replies import bulk, error
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import CommandError
from comity.store.execution import execute_guarded
from comity.store.machine.state_machine import StateMachine
from comity.store.state import name_filter, write_back_cache
from comity.store.state.view import KeysView

PATTERNS = [b"*", b"", b"a*", b"*b", b"*ab*", b"a?b*", b"[ab]c*", b"\\a*", b"abc", b"*c*a", b"a*[bc]*"]


def filled(random):
    """Return a context with stored, flushing and unflushed keys, of which some have expired."""
    machine = StateMachine(1, MemoryEngine())
    state, keys = machine.context, [bytes(key) for size in range(6) for key in product(b"abc", repeat=size)]
    for stage in range(3):
        for key in random.sample(keys, 150):
            execute_guarded(state, [b"DEL", key])
            writes = [b"SET", key, b"v"], [b"SET", key, b"v", b"PX", b"5"], [b"HSET", key, b"f", b"v"]
            execute_guarded(state, random.choice([*writes, [b"DEL", key]]))
        machine.applied += 1
        job = machine.begin_flush() if stage < 2 else None
        if stage == 0:
            job.run()
            machine.end_flush(job)
    state.now_ms += 10
    return state


def expected(state, pattern, type_name=b""):
    keys = [place[8:] for place, cell in state.walk_unexpired() if type_name in (b"", type_of(cell[0]))]
    try:
        return array([bulk(key) for key in filter(glob.matcher(pattern), keys)])
    except CommandError as failure:
        return error(failure.text)


@pytest.mark.parametrize("max_comparisons", [glob.MAX_COMPARISONS, 4])
@pytest.mark.parametrize("seed", range(3))
def test_listings_find_what_a_whole_walk_does(seed, max_comparisons, monkeypatch):
    monkeypatch.setattr(glob, "_compiled", glob._compiled.__wrapped__)
    for module in glob, name_filter:
        monkeypatch.setattr(module, "MAX_COMPARISONS", max_comparisons)
    state = filled(Random(seed))
    for source, pattern in product((KeysView(state, None), state), PATTERNS):
        assert execute_guarded(source, [b"KEYS", pattern]) == expected(state, pattern)
        reply = execute_guarded(
            source, [b"SCAN", b"0", b"MATCH", pattern, b"COUNT", b"999", b"TYPE", b"string"]
        )
        assert reply.removeprefix(b"*2\r\n$1\r\n0\r\n") == expected(state, pattern, b"string")


def test_cursor_does_not_depend_on_the_pattern():
    state = filled(Random(0))
    replies = [execute_guarded(state, [b"SCAN", b"0", b"MATCH", each, b"COUNT", b"50"]) for each in PATTERNS]
    (cursor,) = {reply.split(b"\r\n")[2] for reply in replies}
    assert cursor != b"0"


@pytest.mark.parametrize("args", [[b"KEYS", b"ab?"], [b"SCAN", b"0", b"MATCH", b"ab?", b"COUNT", b"999"]])
def test_records_of_other_keys_are_not_decoded(args, monkeypatch):
    state, decoded, decode = filled(Random(0)), [], write_back_cache.decode_cell
    monkeypatch.setattr(write_back_cache, "decode_cell", lambda *each: decoded.append(1) or decode(*each))
    execute_guarded(state, args)
    assert len(decoded) <= 3
