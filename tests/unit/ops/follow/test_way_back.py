"""The way back names every given node, and works while the first one is down."""

import shlex
from types import SimpleNamespace

import redis

from comity.cli.follow import _marker
from comity.ops import login
from comity.ops.follow.choice import FollowOptions
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.servers import reachable_options

OLD, NEW = "redis://127.0.0.1:1,127.0.0.1:2", "redis://127.0.0.1:3,127.0.0.1:4"


def servers_at(port):
    return SimpleNamespace(is_comity=False, seed=("127.0.0.1", port), masters=[("127.0.0.1", port)])


def test_way_back_names_all_addresses_and_the_marker_fits_each(monkeypatch):
    monkeypatch.setattr(login, "_current", login.current())
    options = FollowOptions(f"{OLD}/5", NEW, "*", 5, {5: 0}, "", "", "", "", False, False)
    first, second = (_marker(options, servers_at(n), SimpleNamespace(servers=servers_at(3))) for n in (1, 2))
    assert shlex.split(first.way_back)[2:5] == [f"{NEW}/0", "--url", f"{OLD}/5"]
    assert shlex.split(first.way_back)[-2:] == ["--database", "0"]
    assert first.lift_command == f"comity cutover --lift {OLD}"
    assert first.source.is_same(second.source)


def test_source_is_read_at_the_first_address_that_answers(monkeypatch):
    down = set()

    def call(connection, *_):
        if connection._connection.port in down:
            raise redis.ConnectionError
        return redis.ResponseError("unknown command")

    monkeypatch.setattr(BulkConnection, "call", call)
    url = "redis://ann:a,b@127.0.0.1:3,127.0.0.1:4/2"
    assert reachable_options(url)["port"] == 3
    down.add(3)
    assert [reachable_options(url)[name] for name in ("port", "password", "db")] == [4, "a,b", 2]
    down.add(4)
    assert reachable_options(url)["port"] == 3
