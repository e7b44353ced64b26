"""Large strings are stored in pages. Commands cost what they touch, and cannot tell the difference."""

import random

import pytest
from tests.support.paged_strings import shrink_pages
from tests.support.state_machines import SMALL, Log, Replica, words
from tests.support.type_commands import fill_template, templates

from comity.formats.resp import bulk
from comity.store.commands.migration import copy_commands
from comity.store.engines.memory import MemoryEngine
from comity.store.leaderless.registers import Registers
from comity.store.limits import StoreLimits
from comity.store.machine.notifications import events_of
from comity.store.old_formats import WITH_PAGED_STRINGS
from comity.store.values.paged_string import MAX_EDITED_WHOLE_BYTES, MAX_WHOLE_BYTES, PAGE_BYTES

LARGE = random.Random(0).randbytes(4 << 20)
FEW_PAGES = 3 * PAGE_BYTES

MORE_TEMPLATES = [
    "DIGEST K", "DELEX K IFEQ M", "DELEX K IFDNE 0000000000000000", "SET K M IFNE M GET", "INCREX K BYINT 7",
    "BITOP DIFF K K K", "BITOP ONE K K K K", "OBJECT ENCODING K", "MEMORY USAGE K", "DUMP K", "PEXPIRE K 20",
    "PTTL K", "GETEX K PX 30", "SCAN 0 TYPE string", "PFADD K M", "PFCOUNT K", "DEL K", "SORT K", "HGET K M",
    "SORT list BY k* ALPHA GET k*", "SORT list BY k*",
]  # fmt: skip


class CountingEngine(MemoryEngine):
    read_bytes = written_bytes = 0

    def get(self, key):
        found = super().get(key)
        self.read_bytes += len(found or b"")
        return found

    def write(self, puts, *rest, **options):
        puts = list(puts)
        self.written_bytes += sum(len(value or b"") for _, value in puts)
        return super().write(puts, *rest, **options)


def is_paged(replica, key=b"k"):
    return not isinstance(replica.machine.context.cell(key)[0], bytes)


def traffic(replica, text):
    """Run a command with an empty cache, and return the bytes that it reads from and writes to the engine."""
    replica.flush()
    replica.machine.context.rotate()
    replica.machine.context.rotate()
    engine = replica.engine
    engine.read_bytes = engine.written_bytes = 0
    assert replica.run(words(text))[0][:1] != b"-"
    replica.flush()
    return engine.read_bytes, engine.written_bytes


@pytest.mark.parametrize(("page_bytes", "max_whole_bytes"), [(1, 0), (3, 4), (16, 9)])
def test_replies_and_memory_are_those_of_whole_strings(monkeypatch, page_bytes, max_whole_bytes):
    chooser = random.Random(page_bytes)
    choices = [*templates("string"), *templates("bitmap"), *MORE_TEMPLATES]
    batches = [[fill_template(chooser, chooser.choice(choices)) for _ in range(4)] for _ in range(300)]

    def run():
        replica, seen, paged = Replica(Log(), limits=SMALL), [], 0
        for number, commands in enumerate(batches):
            replica.log.now_ms += 1
            seen.append(replica.run(words("RPUSH list 1 2 3 1"), *commands, words("DEL list")))
            seen.append(replica.machine.context.weight)
            paged += sum(not isinstance(cell[0], bytes) for _, cell in replica.machine.context.walk())
            if number % 7 == 0:
                replica.flush()
        return seen, paged

    wanted, never = run()
    shrink_pages(monkeypatch, page_bytes, max_whole_bytes)
    found, paged = run()
    assert found == wanted
    assert never == 0 < paged - 100


@pytest.mark.parametrize(
    "text",
    [
        "SETBIT k 20000001 1", "SETBIT k 800000000 1", "SETBIT new 800000000 1", "SETRANGE k 16380 across",
        "APPEND k tail", "BITFIELD k INCRBY u8 #70000 1 GET u8 0", "EXPIRE k 100", "PERSIST k",
        "RENAME k new", "GETBIT k 20000001", "GETRANGE k -20 -1", "STRLEN k", "BITCOUNT k 1000000 1000100",
        "BITPOS k 1 3000000", "BITFIELD_RO k GET i64 9000000", "OBJECT ENCODING k", "DELIFEQ k other",
    ],
)  # fmt: skip
def test_command_reads_and_writes_only_the_pages_that_it_touches(text):
    replica = Replica(Log(), CountingEngine())
    replica.run([b"SET", b"k", LARGE, b"EX", b"1000"])
    assert max(traffic(replica, text)) < FEW_PAGES


@pytest.mark.parametrize("text", ["INCR k", "INCRBYFLOAT k 1", "INCREX k", "PFADD k a", "LCS k k"])
def test_command_that_rejects_a_large_string_does_not_read_it(text):
    replica = Replica(Log(), CountingEngine(), StoreLimits(cache_bytes=1000))
    replica.run([b"SET", b"k", LARGE])
    replica.flush()
    assert replica.run(words(text))[0][:1] == b"-"
    assert replica.engine.read_bytes < FEW_PAGES


def test_getex_writes_no_page():
    replica = Replica(Log(), CountingEngine())
    replica.run([b"SET", b"k", LARGE])
    assert traffic(replica, "GETEX k EX 100")[1] < PAGE_BYTES


def test_string_larger_than_the_cache_is_read_from_the_engine_once():
    replica = Replica(Log(), CountingEngine(), StoreLimits(cache_bytes=1 << 20))
    replica.run([b"SET", b"k", LARGE], [b"SET", b"other", LARGE])
    replica.flush()
    for _ in range(3):
        assert replica.machine.read([words("GET k")], 2) == [bulk(LARGE)]
    assert replica.engine.read_bytes < len(LARGE) + FEW_PAGES
    replica.machine.read([words("GET other")] * 2, 2)
    rows = replica.machine.context.rows
    assert sum(node.size for node in (rows.hot | rows.cold).values()) < len(LARGE) + FEW_PAGES


@pytest.mark.parametrize(
    ("size", "commands", "pages"),
    [
        (MAX_WHOLE_BYTES, "GET k|EXPIRE k 100|GETBIT k 1|SETBIT k 0 0", False),
        (MAX_WHOLE_BYTES + 1, "GET k", True),
        (MAX_EDITED_WHOLE_BYTES, "SETBIT k 0 1|EXPIRE k 100|EXPIRE k 200", False),
        (MAX_EDITED_WHOLE_BYTES, "APPEND k x", True),
        (MAX_EDITED_WHOLE_BYTES + 1, "EXPIRE k 100|GETEX k EX 200", True),
    ],
)
def test_string_is_paged_once_that_pays(size, commands, pages):
    replica = Replica(Log())
    replica.run([b"SET", b"k", b"x" * size], *map(words, commands.split("|")))
    assert is_paged(replica) == pages


@pytest.mark.parametrize("text", ["APPEND k x", "SETRANGE k 9 x", "BITFIELD k SET u8 0 1", "EXPIRE k 100"])
def test_string_of_an_older_format_is_paged_by_its_first_edit_after_the_upgrade(text):
    old, upgraded = (Replica(Log(format=WITH_PAGED_STRINGS - 1)) for _ in range(2))
    for replica in (old, upgraded):
        replica.run([b"SET", b"k", LARGE], words("SETBIT k 40000000 1"))
        replica.flush(WITH_PAGED_STRINGS - 1)
    upgraded.log.format = WITH_PAGED_STRINGS
    reads = [words("BITCOUNT k"), words("GET k"), words("TTL k")]
    assert upgraded.run(*reads) == old.run(*reads)
    assert not is_paged(upgraded)
    assert upgraded.run(words(text), *reads) == old.run(words(text), *reads)
    assert (is_paged(old), is_paged(upgraded)) == (False, True)


def test_pages_survive_a_crash_and_a_snapshot_and_go_with_their_key():
    replica = Replica(Log())
    replica.run([b"SET", b"k", LARGE], words("SETRANGE k 5000000 end"), words("COPY k copy"))
    replica.flush()
    replica.sync()
    replica.run(words("SETRANGE k 1 replayed"))
    digest, other = replica.machine.digest(), Replica(replica.log)
    other.copy_from(replica)
    replica.crash()
    original = LARGE.ljust(5_000_000, b"\0") + b"end"
    for each in (replica, other):
        each.catch_up()
        assert each.machine.digest() == digest
        assert each.machine.read([words("GET k"), words("GET copy")], 2) == [
            bulk(original[:1] + b"replayed" + original[9:]),
            bulk(original),
        ]
    replica.run(words("SET k small"), words("DEL copy"))
    replica.flush()
    assert sum(len(value) for _, value in replica.engine.scan(b"", b"\xff")) < PAGE_BYTES


def test_zeros_count_towards_maxmemory_at_once():
    replica = Replica(Log())
    replica.run(words("SETRANGE k 1000000 x"), words("SETRANGE k 9000000 x"))
    assert 9_000_000 < replica.machine.context.weight < 9_001_000


def test_copy_for_another_shard_leaves_out_zeros_and_notifies_like_set():
    source, target = Replica(Log()), Replica(Log())
    source.run([b"SET", b"k", LARGE], words("SETBIT k 800000000 1"))
    (command,) = copy_commands(b"k", source.machine.context.cell(b"k"), keeps_pages=True)
    assert sum(map(len, command)) < len(LARGE) + FEW_PAGES
    target.run(command)
    assert target.run(words("BITPOS k 1 5000000")) == [b":800000000\r\n"]
    touched = {b"k": ((b"old", 1, 0), target.machine.context.cell(b"k"))}
    assert list(events_of(command, touched)) == [("$", "set", b"k")]


def test_leaderless_register_keeps_a_large_string_whole():
    registers, value, data = Registers(), None, LARGE[: 2 * MAX_WHOLE_BYTES]
    for args in ([b"SET", b"k", data, b"EX", b"9"], words("APPEND k x"), words("EXPIRE k 10")):
        value, _ = registers.change((2, [args], b"k"), value, 1000)
    assert value.endswith(data + b"x")
