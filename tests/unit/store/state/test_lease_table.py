"""COMITY.LEASE: a TTL starts again if the log is silent when it owes an entry."""

import pytest
from tests.support.state_machines import START_MS, Log, Replica

from comity.store.old_formats import WITH_LEASE_TTLS
from comity.store.state import lease_table

KEY = ("SET k v PX 8000", "COMITY.LEASE k"), "PTTL k"
FIELD = ("HSETEX k PX 8000 FIELDS 1 f v", "COMITY.LEASE k f"), "HPTTL k FIELDS 1 f"
either = pytest.mark.parametrize(("take", "ask"), [KEY, FIELD], ids=["key", "field"])


def run(replica, *lines, after_ms=0):
    """Return the last number of the last reply."""
    replica.log.now_ms += after_ms
    reply = replica.run(*(line.encode().split() for line in lines))[-1]
    return reply if reply[:1] == b"-" else int(reply.rpartition(b":")[2])


@either
@pytest.mark.parametrize(("silence_ms", "left_ms"), [(5000, 3000), (5001, 8000), (10**9, 8000)])
def test_lease_starts_again_if_an_owed_entry_is_late(take, ask, silence_ms, left_ms):
    replica = Replica(Log())
    assert run(replica, *take) == 1
    assert run(replica, ask, after_ms=silence_ms) == left_ms


@either
def test_lease_ends_on_time_if_the_leader_logs_the_entries_that_it_owes(take, ask):
    replica, times_ms = Replica(Log()), []
    run(replica, *take)
    while (due_ms := replica.machine.next_expiry_ms()) is not None:
        times_ms.append(due_ms - START_MS)
        run(replica, ask, after_ms=due_ms - replica.log.now_ms)
    assert times_ms == [4000, 5000, 6000, 7000, 8000]
    assert not replica.machine.context.leases.encode()


def test_outage_just_before_the_end_counts_too():
    replica = Replica(Log())
    run(replica, *KEY[0])
    assert [run(replica, "PTTL k", after_ms=each) for each in (4000, 1900, 1900, 60_000)][-2:] == [200, 8000]


@pytest.mark.parametrize("change", ["SET k other PX 7000", "PEXPIRE k 7000", "FLUSHALL", "DEL k"])
def test_other_ttl_of_the_same_key_is_no_lease(change):
    replica = Replica(Log())
    run(replica, *KEY[0], change, "SET other v PX 999999", "PTTL k")
    assert run(replica, "PTTL k", after_ms=60_000) == -2


@either
def test_leases_survive_a_restart_and_a_snapshot(take, ask):
    replica = Replica(log := Log())
    run(replica, *take)
    replica.flush()
    replica.sync()
    replica.crash()
    (copy := Replica(log)).copy_from(replica)
    assert run(replica, ask, after_ms=60_000) == 8000
    copy.catch_up()
    assert copy.machine.digest() == replica.machine.digest()


def test_full_table_leaves_a_plain_ttl_and_a_release_makes_room(monkeypatch):
    monkeypatch.setattr(lease_table, "_MAX_BYTES", 50)
    replica = Replica(Log())
    run(replica, "SET a v PX 8000", "COMITY.LEASE a", *KEY[0])
    assert run(replica, "PTTL k", after_ms=60_000) == -2
    run(replica, "DEL a", "COMITY.LEASE a", *KEY[0])
    assert run(replica, "PTTL k", after_ms=60_000) == 8000


def test_only_a_ttl_can_be_a_lease():
    replica = Replica(Log())
    run(replica, "SET plain v", "SET k v PX 9", "HSET h f v")
    assert {run(replica, f"COMITY.LEASE {name}") for name in ("none", "plain", "k f", "h f", "h g")} == {0}
    assert run(replica, "COMITY.LEASE h f g") == b"-ERR syntax error\r\n"
    assert run(Replica(Log(format=WITH_LEASE_TTLS - 1)), *KEY[0]).startswith(b"-ERR")
