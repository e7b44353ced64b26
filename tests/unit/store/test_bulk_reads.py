"""Batches of reads keep to the limits on replies and on the cache."""

import random

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine


def test_bulk_reads_stop_at_the_limit_on_reply_bytes():
    machine = StateMachine(1, MemoryEngine())
    machine.context.put(b"k", b"v" * 100)
    assert len(machine.read([[b"GET", b"k"]] * 10, 2, max_bytes=250)) == 3


@pytest.mark.parametrize("cache_bytes", [1_000, 5_000, 1 << 20])
def test_prefetching_changes_no_record_and_keeps_the_cache_within_its_size(cache_bytes):
    rng, expected = random.Random(0), {}
    machine = StateMachine(1, MemoryEngine(), StoreLimits(cache_bytes=cache_bytes))
    context, keys = machine.context, [b"%d" % number for number in range(40)]
    for step in range(300):
        key = rng.choice(keys)
        expected[key] = rng.choice([None, b"", b"%d" % step])
        execute(context, [b"DEL", key] if expected[key] is None else [b"SET", key, expected[key]])
        if step % 5 == 0:
            machine.advance(machine.applied + 1, 1)
            job = machine.begin_flush()
            job.run()
            machine.end_flush(job)
        if step % 7 == 0:
            context.rotate()
        wanted = rng.choices(keys, k=8)
        context.prefetch(wanted)
        assert [context.get(key) for key in wanted] == [expected.get(key) for key in wanted]
        assert context.hot_bytes + context.cold_bytes <= cache_bytes + 500  # One more key in each generation.


def test_reads_of_strings_and_of_large_collections_share_one_cache_size():
    cache_bytes = 100_000
    machine = StateMachine(1, MemoryEngine(), StoreLimits(cache_bytes=cache_bytes))
    context, names = machine.context, [b"%d" % number for number in range(2000)]
    context.put_all(names, names)
    execute(context, [b"RPUSH", b"list", *names])
    machine.advance(1, 1)
    job = machine.begin_flush()
    job.run()
    machine.end_flush(job)
    for name in names:
        machine.read([[b"GET", name], [b"LINDEX", b"list", name]], 2)
        rows_bytes = context.rows.hot_bytes + sum(node.weight for node in context.rows.cold.values())
        assert context.hot_bytes + context.cold_bytes + rows_bytes <= 1.1 * cache_bytes
