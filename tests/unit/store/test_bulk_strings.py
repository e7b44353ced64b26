"""Batches of SETs and of GETs give the same result as their commands one by one."""

import random

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine

KEYS = [b"k%d" % number for number in range(12)]


def state(context):
    cells = [context.cell(key) for key in KEYS]
    strings = [cell for cell in cells if cell and isinstance(cell[0], bytes)]
    return (
        strings,
        context.keys,
        context.weight,
        context.dirty_bytes,
        context.expiry.count,
        set(context.dirty),
        set(context.created_keys.hashed_keys_from(b"\0")),
    )


@pytest.mark.parametrize("multi_pass_keys", [0, 128])
def test_bulk_writes_and_reads_equal_single_ones_in_every_cache_state(monkeypatch, multi_pass_keys):
    monkeypatch.setattr("comity.store.state.context.MAX_MULTI_PASS_KEYS", multi_pass_keys)
    rng, jobs = random.Random(0), {}
    machines = bulk, single = StateMachine(1, MemoryEngine()), StateMachine(1, MemoryEngine())
    for step in range(1, 400):
        key = rng.choice(KEYS)
        other = rng.choice(
            [
                [b"DEL", key],
                [b"SET", key, b"x", b"PX", b"2"],
                [b"RPUSH", key, b"a"],
                [b"GET", key],
                [b"GET", key],
            ]
        )
        keys = rng.choices(KEYS, k=rng.randrange(1, 8))
        values = [b"v" * rng.randrange(5) for _ in keys]
        cache_step = rng.randrange(8)
        for machine in machines:
            machine.context.index = machine.context.now_ms = step
            execute(machine.context, other)
            if cache_step == 0:
                machine.advance(machine.applied + 1, 1)
                jobs[machine] = machine.begin_flush()
                jobs[machine].run()
            elif cache_step == 1:
                machine.context.rotate()
        bulk.context.put_all(keys, values)
        for key, value in zip(keys, values, strict=True):
            single.context.put(key, value)
        assert state(bulk.context) == state(single.context)
        gets, protocol = [[b"GET", key] for key in KEYS], rng.choice((2, 3))
        assert bulk.read(gets, protocol) == [single.read([get], protocol)[0] for get in gets]
        if cache_step == 0:
            for machine in machines:
                machine.end_flush(jobs[machine])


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
