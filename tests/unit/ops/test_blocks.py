"""Small values travel in blocks where the destination allows it, with the result that single writes have."""

from collections import Counter
from contextlib import closing

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_connections import MemoryConnections

from comity.node.clients.command_info import without_once
from comity.ops.transfer import blocks
from comity.ops.transfer.target import Target
from comity.store.commands.dumps import MAX_BLOCK_DUMP_BYTES, RESTORE_BLOCK
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.writing import string

LATER_MS = 1 << 42
SET_DUMP = with_footer(b"\2\1\1a")
KEYS = [b"%b%d" % (prefix, number) for prefix in (b"k:", b"other:") for number in range(40)]
RUN = [
    (key, LATER_MS * (at % 3 == 0), SET_DUMP if at % 2 else key, bool(at % 2)) for at, key in enumerate(KEYS)
]


class Destination:
    def __init__(self, monkeypatch):
        monkeypatch.setattr(blocks, "ROUTES_MAX_AGE_S", 1e9)
        monkeypatch.setattr(blocks, "REJECTED_PAUSE_S", 1e9)
        self.client, self.sent = Client(started(1)), Counter()
        self.connections = MemoryConnections(self.client.cluster, monkeypatch)
        self.connections.on_send = lambda _, sent: self.sent.update(without_once(each)[0] for each in sent)

    def change(self, command):
        assert self.client(command) == OK
        self.client.cluster.run(4000)

    def target(self, **options):
        return closing(Target({"host": "host", "port": 1}, **options))

    def require(self, run):
        reads = [["SMEMBERS" if is_dump else "GET", key] for key, _, _, is_dump in run]
        assert self.client.pipeline(*reads) == [[b"a"] if each[3] else each[2] for each in run]
        times = self.client.pipeline(*[["PEXPIRETIME", each[0]] for each in run])
        assert times == [each[1] or -1 for each in run]


@pytest.fixture
def destination(monkeypatch):
    return Destination(monkeypatch)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("layout", "count"),
    [("SHARDS 3", 8), ("REPLICATION chain", 4), ("REPLICATION paxos", 2), ("REPLICATION gossip", 2)],
)
def test_each_shard_with_a_log_gets_one_block_of_each_form(destination, layout, count):
    destination.change(f"KEYSPACE CREATE k {layout}")
    destination.client("HSET other:0 old 1")
    with destination.target() as target:
        target.put_run(0, RUN)
        target.verify()
        assert (target.report.keys, target.report.is_complete) == (len(RUN), True)
    destination.require(RUN)
    assert destination.sent[RESTORE_BLOCK] == count


@pytest.mark.slow_after_first
@pytest.mark.parametrize("restoring", [False, True])
@pytest.mark.parametrize("change", ["ALTER default SHARDS 3", "CREATE k REPLICATION paxos"])
def test_blocks_arrive_with_an_outdated_shard_map(destination, change, restoring):
    with destination.target(restoring=restoring) as target:
        target.put_run(0, RUN[-2:])
        target.flush()
        destination.change(f"KEYSPACE {change}")
        target.put_run(0, RUN)
        target.verify()
        assert target.report.is_complete
    destination.require(RUN)


def test_only_the_bad_keys_of_a_block_are_rejected(destination):
    destination.change("ACL SETUSER default resetkeys ~k:* ~other:*")
    with destination.target() as target:
        target.put_run(0, [*RUN, (b"denied", 0, b"v", False), (b"k:bad", 0, with_footer(b"\2\7"), True)])
        target.flush()
        assert [each.key for each in target.report.rejections()] == [b"denied", b"k:bad"]
    destination.require(RUN)


def test_values_of_blocks_are_read_back(destination):
    with destination.target() as target:
        target.put_run(0, RUN)
        target.flush()
        destination.client.pipeline("PERSIST k:0", "SADD k:1 b")
        target.verify()
        assert sorted(target.report.different) == [(0, b"k:0"), (0, b"k:1")]


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["-restore", "-comity.restore -mset -set", "-comity.routes"])
def test_keys_arrive_without_the_commands_for_blocks(destination, rules):
    destination.change(f"ACL SETUSER default {rules}")
    with destination.target() as target:
        for start in range(0, len(RUN), 20):
            target.put_run(0, RUN[start : start + 20])
            target.flush()
        assert (target.report.keys, target.report.is_complete) == (len(RUN), True)
    destination.require(RUN)
    assert bool(destination.sent[b"MSET"]) == ("routes" not in rules)


def test_writes_of_one_key_keep_their_order_around_a_block(destination):
    with destination.target(restoring=True) as target:
        target.delete(0, KEYS[1])
        target.put_run(0, RUN)
        target.delete(0, KEYS[0])
        target.flush()
    destination.require(RUN[1:])
    assert destination.client(["EXISTS", KEYS[0]]) == 0


@pytest.mark.slow
def test_invalid_block_changes_nothing(destination):
    large = with_footer(b"\1\x41\0" + b"\1a" * 256)
    destination.change("CONFIG SET comity-command-elements 200000")
    for rest, error in [
        (["b", 0, "x"], "checksum"),
        (["b", -1, SET_DUMP], "TTL"),
        (["b", 0], "syntax"),
        (["b", 0, b"x" * MAX_BLOCK_DUMP_BYTES], "1 MiB"),
        (["b", 0, large[:-8] + bytes(8)] * 800, "200000"),
    ]:
        assert error in destination.client([RESTORE_BLOCK, "DUMPS", "a", 0, large, *rest])
    assert destination.client("DBSIZE") == 0


@pytest.mark.slow
def test_blocks_stay_within_the_limit_on_payloads(destination):
    dump = with_footer(b"\2\1" + string(bytes(8000)))
    with destination.target(restoring=True) as target:
        target.put_run(0, [(b"%d" % number, 0, dump, True) for number in range(200)])
        target.flush()
    assert (destination.client("DBSIZE"), destination.sent[b"RESTORE"]) == (200, 0)
