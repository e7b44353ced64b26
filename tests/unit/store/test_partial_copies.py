"""Random commands of every type give the same result when values travel as patches and excerpts."""

import random
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.paged_strings import shrink_pages
from tests.support.state_machines import SMALL, Log, Replica, words
from tests.support.type_commands import fill_template, templates

from comity.node.control.migration.log_source import LogSource
from comity.store.command_table import TABLE, keys_of
from comity.store.commands import excerpts, patches
from comity.store.scripts.fetched_keys import FetchedKeys, OutcomeRecorder
from comity.store.types.small_order import compacted
from comity.store.values import journal
from comity.store.values.journal import Action, Edit
from comity.store.values.paged_string import as_string
from comity.store.values.value import LIST, SET

KEYS = [b"k1", b"k2", b"k3", b"k4"]
GROWTH = {
    "list": ["RPUSH K M M M M M M M M M M M M M M M M"],
    "set": ["SADD K M M M M M M M M M M M M M M M M"],
    "sorted-set": ["ZADD K Q M Q M Q M Q M Q M Q M Q M Q M"],
    "hash": ["HSET K M M M M M M M M M M M M M M M M"],
    "fields that expire": ["HSET K M M M M M M M M M M M M M M M M", "HPEXPIRE K 40 FIELDS 3 M M M"],
    "stream": ["XADD K 9-* M M"] * 3,
    "string": ["APPEND K abcdefghijklmnopqrstuvwxyz", "SETRANGE K B abcdefghijklmnopqrstuvwxyz"],
    "bitmap": ["SETRANGE K B abcdefghijklmnopqrstuvwxyz"],
}


@pytest.fixture(autouse=True)
def tiny_pieces(monkeypatch):
    monkeypatch.setattr(patches, "LARGE_BYTES", 0)
    monkeypatch.setattr(patches, "PART_BYTES", 250)
    monkeypatch.setattr(journal, "SPARE_EDITS", 8)
    shrink_pages(monkeypatch)


def random_commands(kind, chooser):
    choices = [*templates(kind), *GROWTH[kind] * 6, "PEXPIRE K 300", "PERSIST K", "RENAME K K"]
    while True:
        yield fill_template(chooser, chooser.choice(choices))


def content(replica, key):
    cell = replica.machine.context.cell(key)
    if cell is None:
        return None
    if (string := as_string(cell[0])) is not None:
        return bytes(string), cell[2]
    trees = [(tree.span_keys(), tree.span_values()) for tree in cell[0].trees if len(tree)]
    order = compacted(cell[0].order, cell[0].trees[0].span_keys())
    return cell[0].kind, trees, order, msgspec.msgpack.encode(cell[0].metadata or None), cell[2]


def tick(now_ms, *replicas):
    """Advance the clocks, and apply enough entries to reclaim what has expired."""
    for replica in replicas:
        replica.log.now_ms = now_ms
        while True:
            replica.run(words("DEL nothing"))
            if (replica.machine.next_expiry_ms() or now_ms + 1) > now_ms:
                break


@pytest.mark.slow
@pytest.mark.parametrize("kind", GROWTH)
def test_migration_target_equals_source_despite_delayed_and_lost_patches(kind):
    chooser = random.Random(kind)
    origin, target = Replica(Log(), limits=SMALL), Replica(Log(), limits=SMALL)
    source = LogSource(SimpleNamespace(machine=origin.machine), b"k", lambda _: None)
    source.enable_patches(())
    commands, patched = random_commands(kind, chooser), 0

    def deliver(batch, loss):
        for key, some in batch:
            replies = [b"-" if chooser.random() < loss else target.run(args)[0] for args in some]
            if any(reply[:1] == b"-" for reply in replies):
                source.requeue([key])
        return sum(args[0] == patches.PATCH for _, some in batch for args in some)

    for _ in range(40):
        for _ in range(6):
            source.collect_changes()
            batch = source.next_batch(4)
            origin.run(*[next(commands) for _ in range(3)])
            tick(origin.log.now_ms + chooser.randrange(15), origin, target)
            if chooser.random() < 0.2:
                origin.flush()
            patched += deliver(batch, loss=0.03)
        while source.collect_changes() or not source.is_drained:
            deliver(source.next_batch(4), loss=0)
        tick(origin.log.now_ms, target)
        assert [content(target, key) for key in KEYS] == [content(origin, key) for key in KEYS]
    assert patched > 50
    source.close()
    assert not origin.machine.context.rows.journals


def test_key_that_waits_for_an_earlier_patch_keeps_its_changes():
    origin, target, in_flight = Replica(Log(), limits=SMALL), Replica(Log(), limits=SMALL), set()
    origin.run([b"RPUSH", b"k1", *[b"x"] * 30])
    source = LogSource(SimpleNamespace(machine=origin.machine), b"k", lambda _: None)
    source.enable_patches(in_flight)
    while not source.is_drained:
        target.run(*[args for _, commands in source.next_batch(4) for args in commands])
    in_flight.add(b"k1")
    origin.run(words("LPUSH k1 y"))
    source.collect_changes()
    assert source.next_batch(4) == [(b"k1", [])]
    in_flight.clear()
    source.postpone([b"k1"])
    ((_, commands),) = source.next_batch(4)
    target.run(*commands)
    assert source.is_drained
    assert content(target, b"k1") == content(origin, b"k1")


def run_cross_shard(shard_of, args, now_ms):
    """Run a command as a coordinator does. Return its reply and the number of patches."""
    found, missing = FetchedKeys(now_ms, 1), list(dict.fromkeys(keys_of(TABLE[args[0]], args)))
    while True:
        for key in missing:
            request = excerpts.encode_fetch(1 << 20, 0, {key: found.wanted_rows(key, 1 << 20)})
            found.add([key], shard_of[key].machine.read([request], 2)[0].partition(b"\r\n")[2][:-2])
        recorder = OutcomeRecorder(found)
        reply = recorder.overlay.execute_in_transaction(args)
        outcome = [] if found.keys_to_fetch() else recorder.outcome()
        if not (missing := found.keys_to_fetch()):
            break
    for key, _, commands in outcome:
        assert not commands or all(answer[:1] != b"-" for answer in shard_of[key].run(*commands))
    return reply, sum(each[0] == patches.PATCH for _, _, commands in outcome for each in commands)


@pytest.mark.slow
@pytest.mark.parametrize("kind", GROWTH)
def test_command_on_excerpts_has_the_reply_and_effect_of_one_shard(kind):
    chooser = random.Random(kind)
    whole, left, right = (Replica(Log(), limits=SMALL) for _ in range(3))
    shard_of = dict(zip(KEYS, (left, left, right, right), strict=True))
    commands, patched = random_commands(kind, chooser), 0
    for _ in range(300):
        args = next(commands)
        if not keys_of(TABLE[args[0]], args):
            continue
        tick(whole.log.now_ms + chooser.randrange(5), whole, left, right)
        reply, count = run_cross_shard(shard_of, args, whole.log.now_ms)
        patched += count
        assert [reply] == whole.run(args), args
        assert [content(shard_of[key], key) for key in KEYS] == [content(whole, key) for key in KEYS], args
    assert patched > 10


@pytest.mark.parametrize("name", [b"ZPOPMIN", b"ZPOPMAX"])
def test_script_that_pops_members_one_by_one_needs_few_excerpts(name):
    shard, found = Replica(Log()), FetchedKeys(0, 1)
    shard.run([b"ZADD", b"k", *[b"%d" % (number // 2) for number in range(6000)]])
    for _ in range(4):
        request = excerpts.encode_fetch(1 << 20, 0, {b"k": found.wanted_rows(b"k", 1 << 20)})
        found.add([b"k"], shard.machine.read([request], 2)[0].partition(b"\r\n")[2][:-2])
        overlay = OutcomeRecorder(found).overlay
        # A script ends at its first error, so each error costs a round of fetching.
        if all(overlay.call([name, b"k"])[:1] == b"*" for _ in range(20)) and not found.keys_to_fetch():
            return
    pytest.fail("the attempts find the missing rows one at a time")


@pytest.mark.parametrize(
    ("kind", "length", "edit", "error"),
    [
        (LIST, 2, Edit(Action.CUT, 0, b"", 1, 5), b"-ERR malformed"),
        (LIST, 2, Edit(Action.INSERT, 0, b"", 3, b"x"), b"-ERR malformed"),
        (LIST, 2, Edit(Action.PUT, 0, b"x", 0, b"x"), b"-ERR malformed"),
        (SET, 0, Edit(Action.PUT, 1, b"x", 0, None), b"-ERR malformed"),
        (LIST, 3, Edit(Action.CUT, 0, b"", 0, 1), b"-TRYAGAIN"),
        (SET, 0, Edit(Action.PUT, 0, b"x", 0, None), b"-TRYAGAIN"),
    ],
)
def test_patch_that_does_not_fit_the_value_changes_nothing(kind, length, edit, error):
    replica = Replica(Log())
    replica.run(words("RPUSH k a b"))
    before = content(replica, b"k")
    patch = msgspec.msgpack.encode(patches.Patch(kind.number, None, False, length, [edit]))
    assert replica.run([patches.PATCH, b"k", b"0", patch])[0].startswith(error)
    assert content(replica, b"k") == before
