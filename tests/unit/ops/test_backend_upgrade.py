"""`comity upgrade backend` raises a backend below the floor, unless processes may still use it."""

from copy import deepcopy

import pytest
from tests.support.cli_output import output_of
from tests.support.shared_processes import SharedProcesses

from comity.formats.versions import FLOOR, SUPPORTED
from comity.keyspaces.backends.descriptions import join_shared
from comity.keyspaces.backends.shared import BelowFloor, open_spaces, space_name
from comity.ops.backend_upgrade import find_users
from comity.simulator.runtime.external_backend import URL, SimulatedEngine


def backend_in(monkeypatch, version):
    engine = SimulatedEngine()
    for database in range(2):
        join_shared(engine, space_name("comity", database), "comity", database, version)
    monkeypatch.setattr("comity.server.external.connect", lambda *_, **__: engine)
    return engine


@pytest.mark.parametrize("version", range(13, FLOOR))
def test_process_changes_nothing_until_the_command_has_raised_the_backend(monkeypatch, version):
    engine = backend_in(monkeypatch, version)
    before = deepcopy((engine.rows, engine.fences))
    with pytest.raises(BelowFloor):
        open_spaces(engine, "comity", 3)
    assert "keyspace stored" in output_of("upgrade", "backend", URL, "--cluster", "other", code=1)
    assert (engine.rows, engine.fences) == before
    if version == 13:
        assert "leaves no trace" in output_of("upgrade", "backend", URL, code=1)
    assert "raised" in output_of("upgrade", "backend", URL, *["--yes"] if version == 13 else [])
    assert [each.format for each in open_spaces(engine, "comity", 3).values()] == [SUPPORTED.newest] * 3
    assert "nothing to do" in output_of("upgrade", "backend", URL)


def test_command_does_not_finalize_a_rolling_upgrade(monkeypatch):
    engine = backend_in(monkeypatch, FLOOR)
    assert "nothing to do" in output_of("upgrade", "backend", URL, "--yes")
    assert {each.format for each in open_spaces(engine, "comity", 2).values()} == {FLOOR}


@pytest.mark.slow
def test_greeting_tells_idle_stopped_and_killed_processes_apart():
    def users():
        found = find_users(
            world.engine, *next(iter(world.spaces.items())), lambda s: world.run(int(1000 * s))
        )
        return [each.host for each in found.running], len(found.doubts)

    world = SharedProcesses()
    (first,) = world.start()
    world.run(3000)
    assert users() == (["host0"], 0)
    world.wait(lambda: not first.exchange.others)
    world.stop(first)
    assert users() == ([], 0)
    world.running.remove(*world.start())
    assert users() == ([], 1)
