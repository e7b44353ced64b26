"""The etcd driver when etcd is out of space."""

from __future__ import annotations

from contextlib import closing

import pytest
from aetcd import rpc
from tests.support.waiting import until

from comity.chaos.targets.etcd import Etcd as Server
from comity.protocols.engine.contract import ABSENT, ANY, Commit, EngineError, Fenced, Full, Range, Row, Space
from comity.server.external.etcd import DatabaseFull, Etcd

SPACE = Space("full", 9)
PUT = Commit({}, [], [], [Row(b"k2", b"v", ANY)])


def test_writes_fail_without_doubt_until_the_alarm_is_disarmed(urls: dict[str, str]) -> None:
    with closing(Etcd(urls["etcd"])) as engine:
        alarm = rpc.MaintenanceStub(engine.members[0].channel).Alarm
        engine.fence(SPACE)
        engine.write(SPACE, [Row(b"k1", b"v", ANY)])
        alarm(rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm="NOSPACE"))
        with pytest.raises(DatabaseFull, match="space exceeded"):
            engine.commit(SPACE, PUT)
        (row,) = engine.snapshot(SPACE, [b"k1", b"k2"], [])
        assert engine.commit(SPACE, Commit({b"k1": row.version}, [], [], [row._replace(value=None)])) == []
        with pytest.raises(Full, match="alarm disarm"):
            engine.commit(SPACE, PUT)
        with pytest.raises(Full, match="alarm disarm"):
            engine.write(SPACE, [Row(b"k2", b"", ABSENT)])
        assert engine.snapshot(SPACE, [b"k1", b"k2"], []) == []
        alarm(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=1, alarm="NOSPACE"))
        assert engine.commit(SPACE, PUT) == []


def test_database_above_its_quota_still_serves_reads() -> None:
    if missing := Server.missing_dependency():
        pytest.skip(missing)
    with Server(1) as server, closing(Etcd(server.url)) as engine:
        engine.fence(SPACE)
        engine.write(SPACE, [Row(b"k1", b"v", ANY)])
        (member,), (row,) = server.nodes, engine.read(SPACE, [b"k1"])
        member.stop()
        member.command += ["--quota-backend-bytes", "1000"]
        member.start()
        server.wait_ready()
        assert until("a read", lambda: engine.read(SPACE, [b"k1"]), retry_on=EngineError) == [row]
        assert engine.snapshot(SPACE, [b"k1", b"k2"], [Range(b"k", b"l")]) == [row, row]
        assert engine.scan(SPACE, b"k", b"l", 5) == [row]
        assert engine.commit(SPACE, Commit({b"k1": row.version, b"k2": 1}, [], [], [])) == [b"k2"]
        with pytest.raises(Fenced):
            engine.snapshot(SPACE._replace(epoch=8), [b"k1"], [])
        with pytest.raises((DatabaseFull, Full)):  # It is `Full` if etcd has already refused a read.
            engine.commit(SPACE, PUT)
        with pytest.raises(Full):
            engine.commit(SPACE, PUT)
