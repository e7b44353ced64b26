"""How many expired keys a log entry deletes depends only on the log, and on its format."""

import pytest
from tests.support.state_machines import Log, Replica, words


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
