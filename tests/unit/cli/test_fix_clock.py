"""`comity doctor` reports a log whose clock is in the future, and `comity fix-clock` repairs it."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.verdicts import reports_of
from typer.testing import CliRunner

from comity.cli import fix_clock
from comity.ops.doctor import cluster as doctor
from comity.ops.doctor.findings import PROBLEM


@pytest.mark.slow
def test_doctor_names_the_command_that_resets_every_log(monkeypatch):
    cluster = Cluster()
    cluster.elect()
    cluster.run(200)
    cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "chain", "SHARDS", 2), within_ms=3000)
    for step_ms in (86_400_000, -86_400_000):
        cluster.wall_ms += step_ms
        cluster.run(300)
        for key in ("a", *(f"k:{number}" for number in range(8))):
            assert cluster.call(1, ("SET", key, 1, "PX", 1000), within_ms=3000) == b"+OK\r\n"

    def connect(node, *_):
        def execute(*words):
            cluster.run(20)
            return cluster.call(node, words).split(b"\r\n")[1]

        return nullcontext(SimpleNamespace(execute_command=execute, ping=lambda: None))

    seen = [SimpleNamespace(node=node, redis=node, status={}) for node in cluster.hosts]
    monkeypatch.setattr(fix_clock, "connect", connect)
    monkeypatch.setattr(fix_clock, "query_members", lambda url: seen)
    monkeypatch.setattr(fix_clock, "POLL_S", 0)

    def problems():
        cluster.run(20)
        return [each for each in doctor.check_verdict(reports_of(cluster)) if PROBLEM in each]

    assert ["comity fix-clock" in str(each) for each in problems()] == [True] * 3
    result = CliRunner().invoke(fix_clock.app, [])
    assert (result.exit_code, result.output.count("set back by 86,")) == (0, 3), result.output
    assert not problems()
    cluster.run(1100)
    assert cluster.call(1, ("DBSIZE",), within_ms=500) == b":0\r\n"
