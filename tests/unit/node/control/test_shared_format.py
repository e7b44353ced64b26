"""Disposable processes keep the format of their rows until the upgrade is finalized at one of them."""

import pytest
from msgspec.structs import replace
from tests.support.backend_cluster import BackendCluster
from tests.support.verdicts import reports_of

from comity.formats.versions import SUPPORTED
from comity.keyspaces import catalogue
from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.backends.descriptions import join_shared
from comity.keyspaces.backends.shared import catalogue_of, open_spaces, space_name
from comity.node.control import auto_finalize, shared_format
from comity.node.status.verdict import judge
from comity.protocols import load
from comity.protocols.engine.contract import Unavailable
from comity.simulator.runtime.external_backend import URL, SimulatedEngine

pytestmark = pytest.mark.slow

OLD, NEW = SUPPORTED.newest - 1, SUPPORTED.newest


class Process(BackendCluster):
    def __init__(self, backend, databases):
        self.backend, self.spaces = backend, open_spaces(backend, "comity", databases)
        super().__init__(1)
        self.elect()

    def configured(self, config):
        self.foreign = self.backend
        return replace(config, backend_catalogue=catalogue.encode(catalogue_of(self.spaces, URL, 1, load())))

    def format_after_a_while(self):
        self.run(6000)
        return self.hosts[1].context.format


@pytest.fixture
def backend():
    engine = SimulatedEngine()
    join_shared(engine, space_name("comity", 0), "comity", 0, OLD)
    return engine


def stored_formats(backend):
    return [each.to_json()["format"] for each in survey(backend)]


def test_finalizing_at_one_process_raises_the_rows_and_the_other_processes(backend):
    first, second = Process(backend, 2), Process(backend, 3)
    assert (second.format_after_a_while(), stored_formats(backend)) == (OLD, [OLD] * 3)
    assert first.ask("COMITY.FINALIZE") == b":%d\r\n" % NEW
    assert (first.hosts[1].context.format, stored_formats(backend)) == (NEW, [NEW, NEW, OLD])
    assert (second.format_after_a_while(), stored_formats(backend)) == (NEW, [NEW] * 3)
    assert [each.ask("INCR count") for each in (first, second)] == [b":1\r\n", b":2\r\n"]


@pytest.mark.parametrize(("failing", "expected"), [(0, OLD), (1, NEW)])
def test_interrupted_finalization_is_decided_by_database_0(backend, monkeypatch, failing, expected):
    process, write = Process(backend, 2), backend.write

    def write_or_fail(space, rows):
        if space.name == space_name("comity", failing):
            raise Unavailable("connection refused")
        return write(space, rows)

    with monkeypatch.context() as patch:
        patch.setattr(backend, "write", write_or_fail)
        assert process.ask("COMITY.FINALIZE").startswith(b"-INDETERMINATE")
        assert process.format_after_a_while() == OLD
    assert [each.format for each in open_spaces(backend, "comity", 2).values()] == [expected] * 2
    assert (stored_formats(backend), process.format_after_a_while()) == ([expected] * 2, expected)


def test_backend_does_not_finalize_itself_and_is_degraded_after_a_day_of_any_processes(backend, monkeypatch):
    monkeypatch.setattr(auto_finalize, "WAIT_S", 100)
    monkeypatch.setattr(shared_format, "STORE_INTERVAL_S", 10)

    def state_after(seconds, *processes):
        for _ in range(seconds):
            for each in processes:
                each.run(1000)
        return judge(reports_of(processes[0])).state

    assert state_after(80, Process(backend, 2), Process(backend, 2)) == "healthy"
    replacement = Process(backend, 2)
    assert state_after(60, replacement) == "degraded"
    assert replacement.ask("COMITY.FINALIZE HOLD").startswith(b"-ERR nothing was changed")
    assert stored_formats(backend) == [OLD] * 2
    assert replacement.ask("COMITY.FINALIZE") == b":%d\r\n" % NEW
    assert state_after(1, replacement) == "healthy"
    assert not any(each.upgrade_s for each in open_spaces(backend, "comity", 2).values())
