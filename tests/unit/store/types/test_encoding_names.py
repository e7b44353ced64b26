"""The settings of OBJECT ENCODING belong to a cluster, and reach every place where a command runs."""

import pytest
from tests.support.backup_setup import start_backup

SCRIPT = "redis.call('SET', KEYS[2], 1) return redis.call('OBJECT', 'ENCODING', KEYS[1])"


@pytest.mark.parametrize("mode", ["raft", "paxos", "gossip"])
def test_setting_changes_the_encoding_name_only_in_its_own_cluster(mode):
    changed, other = start_backup(count=1), start_backup(count=1)
    changed.do("CONFIG", "SET", "hash-max-listpack-entries", 1)
    for backup, wanted in ((changed, b"hashtable"), (other, b"listpack")):
        backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", mode)
        backup.do("HSET", "k:h", "a", 1, "b", 2)
        assert backup.do("OBJECT", "ENCODING", "k:h") == wanted
        for second_key in ("k:same-group", "other-group") if mode == "raft" else ():
            assert backup.do("EVAL", SCRIPT, 2, "k:h", second_key) == wanted
