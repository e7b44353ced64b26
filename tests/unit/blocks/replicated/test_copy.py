"""Copies of a replicated object in virtual time: outcomes, snapshots, divergence and unsafe stores."""

import functools
import itertools
import uuid
from dataclasses import dataclass

import pytest
from tests.support.format_1_objects import copy_of
from tests.support.ledgers import Ledger

import comity
from comity.blocks import (
    ClusterDecisionLog,
    CopyStoppedError,
    DivergedError,
    IndeterminateError,
    SimulatedCluster,
    TwoPhaseCoordinator,
    read_only,
)
from comity.blocks.replicated.protocol import copy as protocol
from comity.blocks.replicated.protocol import entries, membership
from comity.blocks.replicated.protocol.entries import Batch
from comity.blocks.replicated.protocol.position import Position

pytestmark = pytest.mark.slow
NAMES = (f"object-{number}" for number in itertools.count())


@dataclass
class Item:
    name: str


class Shelf:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)
        return self.items

    def add_and_fail(self, item: OnlyForTypeCheckers):  # noqa: F821
        self.items.append(item)
        raise KeyError(self.items)

    def add_function(self):
        self.items.append(len)

    def clear(self):
        self.items.clear()

    @read_only
    def count(self, item):
        return self.items.count(item)

    def __len__(self):
        return len(self.items)


class FaultyShelf(Shelf):
    def add(self, item):
        return super().add("wrong")


class RandomShelf(Shelf):
    def add_id(self):
        return self.add(uuid.uuid4())[-1]


class NewerShelf(Shelf):
    def add(self, item, *, times=1):
        self.items += [item] * times

    def reverse(self):
        self.items.reverse()


@pytest.fixture(scope="module")
def cluster():
    return SimulatedCluster()


@pytest.fixture
def name():
    return next(NAMES)


@pytest.fixture
def start(cluster, name):
    copies = []

    def start(cls=Shelf, node=1, name=name, **options):
        copies.append(copy_of(cls, cluster.client(node), name, **options))
        return copies[-1]

    yield start
    for each in copies:
        each.close()
    cluster.heal()


def test_arguments_results_and_exceptions_share_nothing_with_the_state(start):
    shelf, other, item = start().proxy, start(node=2).proxy, Item("a")
    for fetched in shelf.add(item), shelf.items:
        list.append(fetched, "past its own method, which refuses")
    item.name = "changed"
    with pytest.raises(KeyError) as raised:
        shelf.add_and_fail((1, 2))
    raised.value.args[0].append("exception")
    assert shelf.items == other.items == [Item("a"), (1, 2)]


def test_reads_and_rejected_calls_write_nothing(cluster, start, name):
    shelf = start().proxy
    cluster.run(1)
    length = cluster.execute(1, "XLEN", name)
    assert (shelf.count(1), len(shelf), shelf.items) == (0, 0, [])
    with pytest.raises(TypeError, match="cannot be replicated"):
        shelf.add(object())
    with pytest.raises(TypeError, match="missing a required argument"):
        shelf.add()
    with pytest.raises(AttributeError, match="only a method"):
        shelf.items = []
    assert not hasattr(shelf, "missing")
    cluster.run(20)
    assert cluster.execute(1, "XLEN", name) == length


def test_concurrent_calls_share_an_entry_and_keep_their_order(cluster, start, name):
    copy = start()
    futures = [copy.submit(Shelf.add, number) for number in range(50)]
    assert futures[-1].result() == list(range(50))
    assert cluster.execute(1, "XLEN", name) == 4  # The initial state, the copy, its calls and their outcomes.


def test_call_without_quorum_is_unknown_once_sent_and_otherwise_not_done(cluster, start):
    node = cluster.leader()
    shelf = start(node=node, timeout_s=0.5).proxy
    shelf.add("before")
    cluster.partition(node)
    with pytest.raises(comity.UnknownOutcomeError):
        shelf.add("sent")
    with pytest.raises(comity.NotDoneError):
        shelf.add("queued")
    with pytest.raises(comity.NotDoneError):
        shelf.count("before")
    cluster.heal()
    cluster.run(8)
    assert shelf.items in (["before"], ["before", "sent"])


def test_log_stays_short_and_copy_behind_a_trim_reloads(cluster, start, name):
    follower = cluster.leader() % 3 + 1
    behind, writers = start(node=follower), [start(node=cluster.leader()) for _ in range(2)]
    behind.proxy.add(-1)
    cluster.partition(follower)
    for number in range(12):
        writers[0].proxy.add(number)
        writers[0].snapshot()
    assert cluster.execute(cluster.leader(), "XLEN", name) < 20  # Two intervals, of about 6 entries.
    cluster.heal()
    assert behind.proxy.items == start().proxy.items == list(range(-1, 12))


def test_late_and_repeated_batches_are_ignored_and_old_callers_forgotten(monkeypatch):
    monkeypatch.setattr(entries, "WINDOW", 3)
    position, first = Position(index=1), Batch(b"first", 1, 0, [b"call"], checkpoint=False)
    assert [position.admit(first) for _ in range(2)] == [True, False]
    position.index = 5
    assert position.admit(Batch(b"second", 1, 4, [], checkpoint=True))
    position.begin_checkpoint()
    assert list(position.callers) == [b"second"]
    assert not position.admit(first)


def test_outvoted_copy_of_format_1_stops_and_its_state_is_not_stored(cluster, start):
    start = functools.partial(start, format=1)
    faulty, *others = start(FaultyShelf).proxy, start(node=2).proxy, start(node=3).proxy
    faulty.add("right")
    cluster.run(3)
    with pytest.raises(DivergedError):
        faulty.count("right")
    assert [each.items for each in (*others, start(FaultyShelf).proxy)] == [["right"]] * 3


def test_two_copies_of_format_1_that_differ_both_stop_and_a_third_decides(cluster, start):
    start = functools.partial(start, format=1)
    shelves = start(FaultyShelf).proxy, start(node=2).proxy
    shelves[0].add("right")
    cluster.run(3)
    for each in shelves:
        with pytest.raises(DivergedError):
            each.count("right")
    assert start().proxy.items == ["right"]


@pytest.mark.parametrize("call", [lambda shelf: shelf.reverse(), lambda shelf: shelf.add(1, times=2)])
def test_copy_of_format_1_with_older_code_stops_instead_of_skipping_a_call(start, call):
    start = functools.partial(start, format=1)
    old, new = start().proxy, start(NewerShelf).proxy
    old.add(0)
    call(new)
    with pytest.raises(CopyStoppedError, match="cannot apply a logged call"):
        old.count(0)
    assert new.count(0) == 1


def test_state_that_cannot_be_encoded_is_reported_and_calls_go_on(start, caplog):
    copy = start()
    copy.proxy.add_function()
    with pytest.raises(TypeError, match=r"Shelf\.items: a value of type builtin_function"):
        copy.snapshot()
    assert "Shelf has no snapshot" in caplog.text
    assert len(start().proxy) == 1
    copy.proxy.clear()
    copy.snapshot()


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("method", ["add", "count"])
def test_copies_stop_when_their_stream_is_deleted(cluster, start, name, method, is_recreated):
    shelf = start().proxy
    shelf.add(1)
    cluster.execute(1, "DEL", name)
    with pytest.raises(CopyStoppedError, match="does not exist"):
        start(create=False).proxy.count(1)
    if is_recreated:
        assert start().proxy.add(2) == [2]
    with pytest.raises(CopyStoppedError, match="was deleted"):
        getattr(shelf, method)(1)
    assert start().proxy.items == [2] * is_recreated


def test_keyspace_that_evicts_or_loses_writes_is_rejected(cluster, start):
    cluster.create_keyspace("cache")
    cluster.create_keyspace("weak", "gossip")
    cluster.execute(1, "CONFIG", "SET", "cache:maxmemory-policy", "allkeys-lru")
    with pytest.raises(CopyStoppedError, match="not evict"):
        start(name="cache:shelf").proxy.add(1)
    with pytest.raises(CopyStoppedError, match="can lose acknowledged writes"):
        start(name="weak:shelf").proxy.add(1)


def test_idle_copy_keeps_up(cluster, start):
    idle, writer = start(node=2), start()
    writer.proxy.add(1)
    cluster.run(2 * protocol.MAX_POLL_S)
    assert idle._driver.copy._log.replica.state.items == [1]


@pytest.mark.parametrize(
    "value",
    [[], functools.cached_property(len), functools.cache(len), property(functools.cache(len))],
    ids=["list", "cached_property", "cache", "property_with_cache"],
)
def test_class_with_state_outside_its_snapshots_is_rejected(start, value):
    with pytest.raises(TypeError, match=r"Odd\.extra"):
        start(type("Odd", (Shelf,), {"extra": value}))
    assert start(type("Fine", (Shelf,), {"PRICES": {"a": 1}})).proxy.PRICES == {"a": 1}


def test_proxy_is_a_participant_and_its_handle_says_so(cluster, start, name):
    copy, log = start(Ledger), ClusterDecisionLog(cluster.client(1), f"{name}-decisions")
    with pytest.raises(AttributeError, match=r"\.proxy\.prepare"):
        copy.prepare("id")
    with pytest.raises(TypeError, match=r"pass its \.proxy"):
        TwoPhaseCoordinator({"ledger": copy}, log)
    with TwoPhaseCoordinator({"ledger": copy.proxy}, log).transaction() as transaction:
        pass
    assert start(Ledger, node=2).proxy.committed == [transaction.id]


def test_copy_that_differs_from_the_same_code_says_so_and_stays_stopped(start):
    first, second = start(RandomShelf), start(RandomShelf)
    assert len(second.proxy) == 0
    first.proxy.add_id()
    first.close()
    with pytest.raises(DivergedError, match=r"The same code.*not deterministic"):
        len(second.proxy)


def test_container_needs_a_name_and_the_error_gives_the_former_one(start):
    with pytest.raises(TypeError, match=r"needs a name.*'replicated:dict'"):
        start(dict[str, int], name=None)


def test_all_copies_stop_after_a_restore_and_the_next_one_does_not_wait_for_them(cluster, start, name):
    shelves = [start(node=node).proxy for node in (1, 2, 3)]
    cluster.run(1)
    backup = cluster.execute(1, "DUMP", name)
    shelves[0].add(1)
    assert list(map(len, shelves)) == [1, 1, 1]
    cluster.execute(1, "RESTORE", name, 0, backup, "REPLACE")
    cluster.run(2)
    for each in shelves:
        with pytest.raises(CopyStoppedError, match="restored"):
            len(each)
    assert start(NewerShelf, timeout_s=2).proxy.reverse() is None


@pytest.mark.soak_combinations
@pytest.mark.parametrize("new_calls", [0, 1, 9])
@pytest.mark.parametrize("is_write", [False, True])
def test_copy_that_was_cut_off_stops_although_a_restored_log_has_grown_again(
    cluster, start, name, monkeypatch, new_calls, is_write
):
    monkeypatch.setattr(membership, "SILENCE_S", 0.05)
    absent, held = start(), []
    assert len(absent.proxy) == 0
    backup = cluster.execute(1, "DUMP", name)
    absent.proxy.add("abandoned")
    cluster.run(1)
    with monkeypatch.context() as patch:
        patch.setattr(absent._driver, "_send", held.append)
        cluster.run(2)
        cluster.execute(1, "RESTORE", name, 0, backup, "REPLACE")
        other = start()
        assert len(other.proxy) == 0
        for number in range(new_calls):
            other.proxy.add(number)
    for command in held:
        absent._driver._send(command)
    with pytest.raises(CopyStoppedError, match="restored"):
        absent.proxy.add("next") if is_write else len(absent.proxy)


def divert_appends(patch, copy, handle, after=0):
    """Pass a copy's appends to `handle` instead of the store, except for the first `after`."""
    send, numbers = copy._driver._send, itertools.count()

    def intercept(command):
        (handle if command[0] == "XADD" and next(numbers) >= after else send)(command)

    patch.setattr(copy._driver, "_send", intercept)


def test_late_vote_of_format_1_does_not_count_for_the_next_checkpoint(cluster, start, monkeypatch):
    fast, slow, votes = start(format=1), start(format=1), []
    fast.proxy.add(1)
    with monkeypatch.context() as patch:
        divert_appends(patch, slow, votes.append)
        fast.snapshot()
    fast.proxy.add(2)
    with monkeypatch.context() as patch:
        divert_appends(patch, fast, votes.append, after=1)  # The first begins the checkpoint.
        cluster.run_until(lambda: len(votes) == 2)
    for copy, vote in zip((slow, fast), votes, strict=True):
        copy._driver._send(vote)
    cluster.run(1)
    assert fast.proxy.items == slow.proxy.items == [1, 2]


def test_reads_go_on_while_appends_time_out_behind_the_call_of_a_dead_copy(cluster, start, monkeypatch):
    dead, copy, reports = start(), start(), []
    copy.proxy.add(1)
    dead.snapshot()
    with monkeypatch.context() as patch:
        divert_appends(patch, dead, reports.append, after=1)
        dead.submit(Shelf.add, 2)
        cluster.run_until(lambda: reports)
        dead.abort()
        error = IndeterminateError("INDETERMINATE timed out")
        divert_appends(patch, copy, lambda _: copy._driver._resume_after(0, error))
        write = copy.submit(Shelf.add, 3)
        cluster.run(0.2)
        assert copy.proxy.items == [1]
    assert write.result() == [1, 2, 3]
