"""How many expired keys a log entry deletes depends only on the log, and on its format."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.state.txn_table import PreparedTxn


def expiring(prefix, count):
    return [words(f"SET {prefix}{number} v PX 10") for number in range(count)]


@pytest.mark.parametrize(("version", "expected"), [(10, [64, 128, 192]), (11, [600, 664, 1688])])
def test_entry_reclaims_more_for_new_ttls_and_for_a_backlog(version, expected):
    log = Log(format=version)
    replica, restarted, reclaimed = Replica(log), Replica(log), []
    replica.run(*expiring("old", 2000))
    for elapsed_ms, commands in ((60, expiring("new", 300)), (0, [[b"PING"]]), (60, [[b"PING"]])):
        restarted.flush()
        restarted.sync()
        restarted.crash()
        log.now_ms += elapsed_ms
        replica.run(*commands)
        restarted.catch_up()
        reclaimed.append(replica.machine.stats()["expired"])
        assert restarted.machine.digest() == replica.machine.digest()
    assert reclaimed == expected


@pytest.mark.parametrize(("version", "replies", "keys_left"), [(10, [], 2), (11, [b":1\r\n"], 1)])
def test_eviction_leaves_a_locked_key(version, replies, keys_left):
    replica = Replica(Log(format=version))
    replica.run(words("MSET locked v free v"))
    context = replica.machine.context
    context.txns.prepare((1, 1, 1), PreparedTxn([7, 8], [b"locked"], [], [], 0, 0))
    assert replica.run(words("COMITY.EVICT locked 1 free 1")) == replies
    assert context.get(b"locked") == b"v"
    assert context.keys == keys_left
