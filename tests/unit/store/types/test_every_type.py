"""A value of every registered type survives each way of leaving a keyspace and coming back."""

from functools import partial

import pytest
from tests.support.backup_setup import start_backup
from tests.support.live_restore import restore_as
from tests.support.paged_strings import shrink_pages
from tests.support.settling import run_until_settled

from comity.ops.export.rdb_file import RdbFile as ExportedFile
from comity.ops.export.snapshot import take_snapshot
from comity.ops.importer.rdb_values import write_entries
from comity.ops.transfer.equality import payload_digest
from comity.store.commands.dumps import block_command, by_form
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import RdbFile
from comity.store.rdb.flavors import Flavor
from comity.store.types.data_type import replacing
from comity.store.types.registry import TYPE_BY_NAME, TYPES

LATER_MS = 1 << 42
NUMBERS = " ".join(map(str, range(600)))
"""Enough elements for a tree with rows, and for a second page of a live import."""

SAMPLES = {
    "string": ("SET @ value; SETRANGE @ 99 end", "GET @"),
    "hash": (
        f"HSET @ {NUMBERS}; HPEXPIREAT @ {LATER_MS - 1} FIELDS 1 2",
        "HGETALL @; HPEXPIRETIME @ FIELDS 2 0 2",
    ),
    "list": (f"RPUSH @ {NUMBERS} 0", "LRANGE @ 0 -1"),
    "set": (f"SADD @ {NUMBERS} a", "SMEMBERS @"),
    "zset": (f"ZADD @ {NUMBERS} -inf low 0.1 tenth", "ZRANGE @ 0 -1 WITHSCORES"),
    "stream": (
        "XADD @ 1-1 a 1; XADD @ 2-1 b 2; XADD @ 3-1 c 3; XGROUP CREATE @ g 0; "
        "XREADGROUP GROUP g reader COUNT 2 STREAMS @ >; XDEL @ 1-1",
        "XRANGE @ - +; XPENDING @ g; XINFO GROUPS @",
    ),
    "MBbloom--": (
        f"BF.RESERVE @ 0.001 100 EXPANSION 200; BF.MADD @ {NUMBERS}",
        f"BF.DEBUG @; BF.SCANDUMP @ 1; BF.SCANDUMP @ 300; BF.MEXISTS @ {NUMBERS} a",
    ),
    "ReJSON-RL": (
        'JSON.SET @ $ {"z":[1,1.0,true,null,1e-7],"a":"é"}; JSON.SET @ $.long "' + "x" * 300_000 + '"',
        "JSON.GET @",
    ),
    "revmap": (
        "REV.GRANT @ 60 ID 7; REV.GRANT @ 9 ID -2; REV.PUT @ 1 old; REV.PUT @ gone x; REV.DELETE @ gone"
        + "".join(f"; REV.PUT @ {number} value LEASE {number % 2 * 7}" for number in range(600)),
        "REV.RANGE @ 0 TO z; REV.LEASES @ WITHTTLS; REV.LEASE @ 7 NAMES",
    ),
}
"""For each type, the commands that write a value at the key `@`, and those that read all of it."""


class Samples:
    """A cluster whose keyspace `k` has the sample of each type. It is also an import's source and sink."""

    def __init__(self):
        self.backup = start_backup(count=1)
        self.do = self.backup.do
        self.do("KEYSPACE", "CREATE", "k")
        for name in TYPE_BY_NAME:
            self.run(f"{SAMPLES[name][0]}; PEXPIREAT @ {LATER_MS}", f"k:{name}")
        self.wanted = self.contents("k")

    def run(self, commands, key):
        replies = {each: self.do(*each.replace("@", key).split()) for each in commands.split(";")}
        # The reply of a map begins with its revision, which rises in a copy.
        return [reply[1:] if "REV." in each else reply for each, reply in replies.items()]

    def contents(self, prefix):
        return {
            name: self.run(f"TYPE @; PEXPIRETIME @; {SAMPLES[name][1]}", f"{prefix}:{name}")
            for name in TYPE_BY_NAME
        }

    def exported(self, directory, flavor):
        nodes = self.backup.other_reader()
        with take_snapshot(nodes, ["1"], directory, lambda: None) as taken:
            return b"".join(ExportedFile(taken, flavor).parts())

    def wants(self, database, key):
        return True

    def put_run(self, database, run):
        for values in by_form(run):
            self.do(*block_command(values))

    def put_dump(self, database, key, expires_ms, dump):
        self.do("RESTORE", key, expires_ms, dump, "ABSTTL")

    def put_commands(self, database, key, expires_ms, commands):
        for command in replacing(key, expires_ms, commands):
            self.do(*command)

    def call(self, command):
        return self.do(*command)

    try_call = call_if_known = call

    def page_elements(self, key):
        return 64

    def now_ms(self):
        return self.backup.wall_ms()


@pytest.fixture(params=["whole strings", "paged strings"])
def samples(request, monkeypatch):
    if request.param == "paged strings":
        shrink_pages(monkeypatch)
    return Samples()


def test_every_type_has_a_sample_of_that_type():
    assert SAMPLES.keys() == TYPE_BY_NAME.keys()
    for name, (type_name, expires_ms, *replies) in Samples().wanted.items():
        assert (type_name.decode(), expires_ms) == (name, LATER_MS)
        assert all(replies)


@pytest.mark.slow
@pytest.mark.ci_cases("paged strings")
def test_dump_and_restore_keep_every_type(samples):
    for name in TYPE_BY_NAME:
        dump = samples.do("DUMP", f"k:{name}")
        samples.put_dump(0, f"copy:{name}", LATER_MS, dump)
        assert payload_digest(samples.do("DUMP", f"copy:{name}"), 0) == payload_digest(dump, 0) is not None
    assert samples.contents("copy") == samples.wanted


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("flavor", Flavor)
@pytest.mark.parametrize("small_bytes", [0, 1 << 20], ids=["large values", "small values"])
def test_export_and_import_keep_every_type(samples, tmp_path, flavor, small_bytes):
    file = RdbFile(FileReader([samples.exported(tmp_path, flavor)]))
    file.entries = partial(file.entries, small_bytes)
    assert samples.do("DEL", *(f"k:{name}" for name in TYPE_BY_NAME)) == len(TYPES)
    write_entries(file, samples, samples.now_ms())
    assert samples.contents("k") == samples.wanted


@pytest.mark.slow
def test_export_warns_of_each_type_that_needs_a_module(tmp_path):
    nodes = Samples().backup.other_reader()
    with take_snapshot(nodes, ["1"], tmp_path, lambda: None) as taken:
        file = ExportedFile(taken, Flavor.REDIS)
        assert b"".join(file.parts())
        assert [warning.partition(";")[0] for warning in file.warnings()] == [
            "the file has Bloom filters",
            "the file has JSON documents",
            "the file has revisioned maps",
        ]


@pytest.mark.slow
@pytest.mark.ci_cases("paged strings")
def test_live_import_keeps_every_type_that_has_a_reader(samples):
    for each in TYPES:
        if each.source_reader:
            key = f"k:{each.name}".encode()
            samples.put_commands(0, key, LATER_MS, list(each.source_reader.commands(samples, key)))
    assert samples.contents("k") == samples.wanted


@pytest.mark.slow
@pytest.mark.ci_cases("paged strings")
def test_migration_keeps_every_type(samples):
    samples.do("KEYSPACE", "ALTER", "k", "REPLICATION", "chain", "SHARDS", 2)
    run_until_settled(samples.backup.cluster, within_ms=10_000)
    assert [b"k", b"chain", b"linearizable", b"active"] in samples.do("KEYSPACE", "LIST")
    assert samples.contents("k") == samples.wanted


@pytest.mark.slow
@pytest.mark.ci_cases("paged strings")
def test_backup_restored_under_another_name_keeps_every_type(samples):
    restore_as(samples.backup.cluster, samples.backup.image(samples.backup.moment()), "k", "copy")
    assert samples.contents("copy") == samples.wanted
