"""The scripts that the disposable processes of one backend share."""

import random
from hashlib import sha1

import pytest
from tests.support.shared_processes import FAULTS, SharedProcesses

from comity.node.groups.processes import script_rows
from comity.node.txn.lua import shared
from comity.simulator.runtime.external_backend import BASIC, ETCD, POSTGRESQL

pytestmark = pytest.mark.slow

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 60))]


@pytest.fixture
def world():
    return SharedProcesses()


def script(number, padding=0):
    return b"return %d%b" % (number, b" " * padding)


def sha(text):
    return sha1(text).hexdigest().encode()


def evalsha(text):
    return "EVALSHA", sha(text), 0


def ask(process, *commands):
    client = process.client(*commands)
    process.world.wait(lambda: len(client.replies) == len(commands))
    return client.replies


def load(process, *texts):
    assert ask(process, *[("SCRIPT", "LOAD", text) for text in texts]) == [*map(sha, texts)]


def is_noscript(reply):
    return "NOSCRIPT" in str(reply)


def stored(world):
    return {row.value for place, row in world.rows.items() if place.startswith(script_rows.TEXTS)}


def check_use(rng, process, number):
    """Use a script in one of the ways that need only its SHA-1."""
    text = script(number)
    call, count = evalsha(text), ("INCRBY", f"nothing:{number}", 0)
    commands, expected = rng.choice(
        [
            ([call], [number]),
            ([("EVALSHA_RO", sha(text).upper(), 0)], [number]),
            ([("SCRIPT", "EXISTS", sha(text), sha(b"other"), "short")], [[1, 0, 0]]),
            ([("ECHO", "a"), call, call, call, ("ECHO", "b")], [b"a", number, number, number, b"b"]),
            ([("MULTI",), ("ECHO", "a"), call, ("EXEC",)], [[b"a", number]]),
            ([("MULTI",), count, call, ("EXEC",)] * 3, [[0, number]]),
            ([("MULTI",), ("SCRIPT", "EXISTS", sha(text)), ("EXEC",)], [[[1]]]),
        ]
    )
    assert ask(process, *commands)[-len(expected) :] == expected


@pytest.mark.parametrize("seed", SEEDS)
def test_loaded_script_works_at_once_at_every_process_while_they_come_and_go(seed):
    rng, world = random.Random(seed), SharedProcesses((POSTGRESQL, ETCD)[seed % 2])
    world.start(2)
    for number in range(30):
        loader, text = rng.choice(world.running), script(number)
        faults = [rng.choice(FAULTS) for _ in range(rng.randrange(4))]
        loader.fault = lambda faults=faults: faults.pop() if faults else ""
        if rng.random() < 0.3:
            assert ask(loader, ("MULTI",), ("SCRIPT", "LOAD", text), ("EXEC",))[-1] == [sha(text)]
        else:
            load(loader, text)
        if rng.random() < 0.15:
            world.running.clear()
            world.start(2)
        for process in world.running:
            check_use(rng, process, number)
            check_use(rng, process, rng.randint(0, number))


def test_script_of_eval_works_elsewhere_and_a_stream_of_them_is_not_all_stored(world, monkeypatch):
    monkeypatch.setattr(shared, "EVALS_PER_PERIOD", 3)
    first, second = world.start(2)
    assert ask(first, *[("EVAL", script(number), 0) for number in range(9)]) == [*range(9)]
    world.run(100)
    assert ask(second, evalsha(script(2))) == [2]
    assert len(stored(world)) == 3


def test_unknown_script_is_noscript_and_the_connection_continues(world):
    (process,) = world.start()
    call = evalsha(script(1))
    alone, _, _, _, (inside, count), last = ask(
        process, call, ("MULTI",), call, ("INCR", "n"), ("EXEC",), ("INCR", "n")
    )
    assert is_noscript(alone)
    assert is_noscript(inside)
    assert (count, last) == (1, 2)


def test_cached_script_needs_no_lookup(world):
    first, second = world.start(2)
    load(first, script(1))
    assert ask(second, evalsha(script(1))) == [1]
    second.fault = lambda: "refused"
    assert second.client(("SCRIPT", "EXISTS", sha(script(1)))).replies == [[1]]


def test_flush_deletes_the_rows_and_a_process_that_has_the_script_can_load_it_again(world):
    first, second = world.start(2)
    load(first, script(1))
    _, found, reply = ask(
        second, ("SCRIPT", "FLUSH"), ("SCRIPT", "EXISTS", sha(script(1))), evalsha(script(1))
    )
    assert found == [0]
    assert is_noscript(reply)
    assert not stored(world)
    load(first, script(1))
    assert ask(second, evalsha(script(1))) == [1]


def test_lookup_that_overlaps_a_flush_does_not_bring_the_script_back(world):
    first, second = world.start(2)
    load(first, script(1))
    second.fault = lambda: "slow"
    second.client(evalsha(script(1)))
    second.fault = lambda: ""
    ask(second, ("SCRIPT", "FLUSH"))
    world.run(300)
    assert is_noscript(*ask(second, evalsha(script(1))))


def test_outage_delays_load_and_flush_only_once_and_they_are_stored_after_it(world):
    first, second = world.start(2)
    load(second, script(0))
    first.fault, began_ms = lambda: "refused", world.now_ms
    ask(first, ("SCRIPT", "FLUSH"))
    load(first, script(1), script(2))
    assert is_noscript(*ask(first, evalsha(script(0))))
    assert world.now_ms - began_ms < 2500
    first.fault = lambda: ""
    world.wait(lambda: stored(world) == {script(1), script(2)})


def test_lookup_outlasts_a_short_outage_but_runs_nothing_for_a_client_that_has_left(world):
    first, second = world.start(2)
    load(first, text := b"return redis.call('INCR', 'n')")
    second.fault = lambda: "refused"
    gone = second.client(("MULTI",), ("INCR", "n"), evalsha(script(1)), ("EXEC",))
    waiting = second.client(evalsha(text))
    second.host.client_input.on_disconnect(gone.number)
    world.run(500)
    second.fault = lambda: ""
    world.run(1000)
    assert waiting.replies == [1]
    assert ask(first, ("GET", "n")) == [b"1"]


WRITE = b"return redis.call('INCR', 'n')"


@pytest.mark.parametrize(
    "commands",
    [
        [evalsha(WRITE)],
        [("MULTI",), ("INCR", "n"), evalsha(WRITE), ("EXEC",)],
        [("MULTI",), ("INCR", "n"), evalsha(script(1)), ("EXEC",)],
        [("SCRIPT", "EXISTS", sha(script(1))), ("INCR", "n")],
        [("SCRIPT", "LOAD", WRITE), evalsha(WRITE)],
        [*[("SCRIPT", "LOAD", script(number)) for number in range(3)], ("INCR", "n")],
        [("MULTI",), *[("SCRIPT", "LOAD", script(number)) for number in range(3)], ("EXEC",)],
    ],
)
def test_wait_for_a_script_counts_toward_the_deadline(world, commands):
    first, second = world.start(2)
    load(first, WRITE)
    calls, answer = [], second.call_backend
    second.call_backend = lambda *call: calls.append(call)
    client = second.client(*commands)
    world.run(1500)
    for call in [calls.pop(0) for _ in calls[:]]:
        second.host.set_time(second.now_ns, second.wall_ms)
        answer(*call)
        second.turn(1)
    world.run(3300)
    assert len(client.replies) == len(commands)


def test_pipeline_of_loads_on_a_slow_backend_outlasts_the_deadline(world):
    (process,) = world.start()
    process.fault, texts = lambda: "slow", [*map(script, range(30))]
    assert ask(process, *[("SCRIPT", "LOAD", text) for text in texts], ("INCR", "n"))[-1] == 1
    assert stored(world) == {*texts}


@pytest.mark.parametrize("kind", [POSTGRESQL, ETCD])
def test_storage_is_bounded_and_keeps_the_latest_loaded_scripts(kind, monkeypatch):
    monkeypatch.setattr(script_rows, "MAX_SCRIPTS", 20)
    monkeypatch.setattr(script_rows, "MAX_BYTES", 4000)
    world = SharedProcesses(kind)
    (process,) = world.start()
    ask(process, ("EVAL", script(99), 0))
    load(process, *map(script, range(20)), script(0), script(20))
    ask(process, ("EVAL", script(98), 0))
    world.run(100)
    assert stored(world) == {*map(script, range(21))} - {script(1)}
    load(process, large := script(7, padding=3980))
    assert stored(world) == {large, script(20)}


def test_damaged_rows_run_nothing_and_are_replaced(world):
    first, second = world.start(2)
    load(first, script(1))
    areas = script_rows.INDEX, script_rows.TEXTS
    world.rows.update(
        {at: row._replace(value=script(2)) for at, row in world.rows.items() if at[:1] in areas}
    )
    assert is_noscript(*ask(second, evalsha(script(1))))
    load(first, script(1))
    assert ask(second, evalsha(script(1))) == [1]


@pytest.mark.parametrize(("kind", "padding"), [(BASIC, 0), (POSTGRESQL, 70_000)])
def test_script_that_the_driver_cannot_store_stays_in_its_process(kind, padding):
    world = SharedProcesses(kind)
    (process,), began_ms = world.start(), world.now_ms
    load(process, text := script(1, padding))
    assert ask(process, evalsha(text), ("SCRIPT", "FLUSH"))[0] == 1
    assert not stored(world)
    assert world.now_ms - began_ms < 1000
