"""A flush that cannot be a transaction empties each group once, however long its other groups take."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.groups.log.replica import LogReplica

KEYS = [f"k{number}" for number in range(12)]


class StalledFlush:
    """A flush that has emptied the first of two shards of database 1, while the second shard's part waits."""

    def __init__(self, monkeypatch, command, *setup):
        self.cluster = started()
        self.host = self.cluster.hosts[1]
        self.flusher, self.other = Client(self.cluster, 1, 1), Client(self.cluster, 1, 1)
        for each in (
            "KEYSPACE CREATE :db1 SHARDS 2 REPLICATION primary-backup OPTION mode async",
            *setup,
            *[f"SET {key} old" for key in KEYS],
        ):
            assert self.other(each) == OK
        self.cluster.run(100)
        table = self.host.router.tables[1]
        first, second = table.default_owner.groups
        self.key = next(key for key in KEYS if table.route_key(key.encode()) is first)
        self.requests, submit = [], LogReplica.submit

        def submit_or_keep(group, request):
            if group is second and request.connection.is_subrequest and not self.requests:
                request.connection.add_outstanding(request.mode, group.number, request.count)
                self.requests.append(request)
            else:
                submit(group, request)

        monkeypatch.setattr(LogReplica, "submit", submit_or_keep)
        self.flusher.send(command)
        self.cluster.run(50)
        assert self.requests
        assert self.other.pipeline(f"GET {self.key}", f"SET {self.key} new") == [None, OK]

    def reject(self):
        """Reject the waiting part as a log does that finds a key locked, and return the flush's reply."""
        self.host.clients.requeue(self.requests)
        self.cluster.turn(1)
        return self.flusher.receive()[0]


@pytest.mark.parametrize(
    ("command", "setup"),
    [
        ("FLUSHDB", ()),
        ("FLUSHALL", ()),
        ("FLUSHALL", ("KEYSPACE CREATE :db2 REPLICATION gossip",)),
    ],
)
def test_retried_flush_keeps_later_writes_to_a_shard_that_it_has_emptied(command, setup, monkeypatch):
    flush = StalledFlush(monkeypatch, command, *setup)
    assert flush.reject() == OK
    assert flush.other("KEYS *") == [flush.key.encode()]
    assert flush.flusher.pipeline(command, "DBSIZE") == [OK, 0]


def test_flushall_is_not_repeated_when_a_database_is_created_meanwhile(monkeypatch):
    flush = StalledFlush(monkeypatch, "FLUSHALL")
    assert Client(flush.cluster, 1, 2)("SET k v") == OK
    (request,) = flush.requests
    request.connection.finish()
    flush.host.router.tables[1].default_owner.groups[1].submit(request)
    flush.host.context.dirty_groups[request.connection.group_id] = None
    assert flush.flusher.receive() == [OK]
    assert flush.other("KEYS *") == [flush.key.encode()]


def test_retried_flush_empties_the_groups_to_which_its_keys_have_migrated(monkeypatch):
    flush = StalledFlush(monkeypatch, "FLUSHDB")
    assert flush.other("KEYSPACE ALTER :db1 SHARDS 3") == OK
    assert flush.reject() == OK
    assert set(flush.other("KEYS *")) <= {flush.key.encode()}
