"""A migration between logs sends the scanned keys in blocks of records."""

import random
from types import SimpleNamespace

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.state_machines import SMALL, Log, Replica, words
from tests.support.type_commands import fill_template, templates

from comity.node.control.migration import worker
from comity.node.control.migration.log_source import LogSource
from comity.store.bulk.blocks import LOAD, load_command

OK = b"+OK\r\n"


@pytest.mark.parametrize("seed", range(8))
def test_target_equals_a_source_that_changes_during_the_scan(seed):
    chooser, origin, target = random.Random(seed), Replica(Log(), limits=SMALL), Replica(Log(), limits=SMALL)
    keys = [b"k%d" % number for number in range(40)]
    forms = ["SET K M", "SET K M EX 9", "DEL K", "DEL K", "RPUSH K M M M", "SADD K M", "ZADD K 1 M"] * 6
    forms += templates("hash")

    def change(count):
        for _ in range(count):
            name, _, *rest = fill_template(chooser, chooser.choice(forms))
            origin.run([name, chooser.choice(keys), *rest])
            if chooser.random() < 0.05:
                origin.flush()

    change(150)
    source, loaded = LogSource(SimpleNamespace(machine=origin.machine), b"k", lambda _: None), 0
    while not source.is_drained or source.collect_changes():
        change(0 if source.cursor.scan_complete else 2)
        copies, records = source.next_with_records(3)
        if records:
            assert target.run(load_command([*records], [*records.values()])) == [OK]
        for _, commands in copies:
            target.run(*commands)
        loaded += len(records)
    reads = [[name, key] for key in keys for name in (b"DUMP", b"PEXPIRETIME")]
    assert target.run(*reads) == origin.run(*reads)
    assert loaded > 5


def test_a_record_does_not_overtake_a_copy_in_flight():
    origin = Replica(Log())
    origin.run(words("MSET a 1 b 2"))
    source = LogSource(SimpleNamespace(machine=origin.machine), b"", lambda _: None)
    source.enable_patches({b"a"})
    copies, records = source.next_with_records(9)
    assert (copies, [*records]) == ([(b"a", [])], [b"b"])


@pytest.mark.parametrize("is_rejected", [False, True])
def test_keys_reach_local_and_remote_shards_even_if_blocks_are_rejected(monkeypatch, is_rejected):
    sent = []

    def spy(keys, records):
        sent.extend(keys)
        return [LOAD, b"", *keys] if is_rejected else load_command(keys, records)

    monkeypatch.setattr(worker, "load_command", spy)
    if not is_rejected:
        monkeypatch.delattr(worker.MigrationWorker, "_copy_keys")
    cluster, keys = Cluster(3), [b"k:%d" % number for number in range(300)]
    leader = cluster.elect()
    assert cluster.call(leader, ("MSET", *[key for key in keys for _ in "kv"]), within_ms=500) == OK
    before = cluster.call(leader, ("MGET", *keys), within_ms=500)
    assert cluster.call(leader, words("KEYSPACE CREATE k SHARDS 3 REPLICAS 1"), within_ms=3000) == OK
    cluster.run(300)
    assert cluster.call(leader, ("MGET", *keys), within_ms=500) == before
    assert sorted(sent) == sorted(keys)
    assert cluster.hosts[leader].default.count_keys() == (0, True)
