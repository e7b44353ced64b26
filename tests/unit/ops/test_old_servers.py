"""A transfer reads from no node that is too old, whose scans could leave keys out."""

import json
from types import SimpleNamespace

import pytest

from comity.formats.versions import FLOOR
from comity.ops.old_servers import OldServerError
from comity.ops.transfer.servers import SourceServers


def source_with(newest_format, monkeypatch):
    status = json.dumps({"node": 1, "version": "0.5.0", "newest_format": newest_format}).encode()
    info = {"comity_version": "0.5.0", "redis_mode": "standalone"}
    connection = SimpleNamespace(info=lambda _: info, call=lambda *_: status)
    monkeypatch.setattr(SourceServers, "connection", lambda *_: connection)
    return SourceServers({"host": "source", "port": 1})


def test_source_is_accepted_from_the_previous_release_on(monkeypatch):
    with pytest.raises(OldServerError, match=r"node 1 runs comity 0\.5\.0, which is too old"):
        source_with(FLOOR - 1, monkeypatch).discover()
    source = source_with(FLOOR, monkeypatch)
    source.discover()
    assert source.masters == [("source", 1)]
