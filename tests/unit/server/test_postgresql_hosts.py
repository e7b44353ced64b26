"""The choice among the hosts of a URL, with fake poolers that accept a login even without a server."""

from itertools import product
from types import SimpleNamespace

import pytest

from comity.protocols.engine.contract import Unavailable

pytestmark = pytest.mark.slow

DEFAULTS = {"host": "default", "hostaddr": "resolved", "port": "5432"}


def addresses(parameters):
    """Return what libpq would report for each host of these lists."""
    entries = zip(*(each.split(",") for each in parameters.values()), strict=True)
    return [
        DEFAULTS | {name: value for name, value in zip(parameters, entry, strict=True) if value}
        for entry in entries
    ]


@pytest.fixture
def working():
    """The addresses at which a transaction succeeds."""
    return []


@pytest.fixture
def make_hosts(working, monkeypatch):
    pytest.importorskip("psycopg")
    from comity.server.external import _postgresql_hosts

    class Pooler(_postgresql_hosts.Connection):
        def __init__(self, parameters):
            self.address = addresses(parameters)[0]
            self._libpq = SimpleNamespace(**{name: value.encode() for name, value in self.address.items()})

        def transact(self, *_, writes):
            if self.address not in working:
                raise Unavailable("no server")

        def close(self):
            pass

    monkeypatch.setattr(_postgresql_hosts, "Connection", Pooler)
    return _postgresql_hosts.Hosts


@pytest.mark.parametrize(
    "parameters",
    [
        {"host": "a,b,c"},
        {"hostaddr": "a,b,c"},
        {"port": "1,,3"},
        {"host": "a,a,b", "port": "1,,"},
        {"host": "a,b,c", "hostaddr": ",x,"},
    ],
)
def test_connections_follow_a_failover_between_any_two_hosts(make_hosts, working, parameters):
    for before, after in product(addresses(parameters), repeat=2):
        hosts, working[:] = make_hosts(parameters), [before]
        assert hosts.connect().address == before
        working.clear()
        with pytest.raises(Unavailable, match="no server"):
            hosts.connect()
        working.append(after)
        assert hosts.connect().address == after


def test_lists_of_different_lengths_are_refused(make_hosts):
    with pytest.raises(ValueError, match="host and port differ in length"):
        make_hosts({"host": "a,b,c", "port": "1,2"})
