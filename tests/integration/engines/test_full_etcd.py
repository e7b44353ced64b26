"""The etcd driver when etcd is out of space."""

from contextlib import closing

import pytest
from aetcd import rpc

from comity.protocols.engine.contract import ABSENT, ANY, Commit, Full, Row, Space
from comity.protocols.engine.core import FUTILE_COMMIT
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
        assert engine.commit(SPACE, FUTILE_COMMIT)
        alarm(rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm="NOSPACE"))
        with pytest.raises(DatabaseFull, match="space exceeded"):
            engine.commit(SPACE, FUTILE_COMMIT)
        alarm(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=1, alarm="NOSPACE"))
