"""A copy bounds its log, and says so at once when it cannot follow, store or compare a state."""

import uuid

import pytest
from tests.unit.blocks.replicated.reopening import client, copies

from comity.blocks import CopyStoppedError, DivergedError
from comity.blocks.replicated.protocol import checkpoints
from comity.blocks.replicated.protocol import copy as protocol

pytestmark = pytest.mark.slow


class Table:
    def __init__(self):
        self.rows = {}

    def put(self, key, value):
        self.rows[key] = value

    def put_random(self):
        self.rows["id"] = uuid.uuid4()

    def set_order(self):
        self.order = "length"


class Newer(Table):
    def clear(self):
        self.rows.clear()

    def set_order(self):
        self.order = len


class Refusing(Table):
    def clear(self):
        raise ValueError("not allowed")


@pytest.fixture
def start():
    with copies(Table, timeout_s=5) as start:
        yield start


def log_of(copy):
    return client().cluster.execute(1, "XRANGE", copy.name, "-", "+")


def test_log_is_trimmed_under_calls_that_never_pause(start, monkeypatch):
    monkeypatch.setattr(checkpoints, "CHECKPOINT_S", 0.2)
    copy = start()
    for number in range(15):
        copy.proxy.put("key", number)
        client().cluster.run(0.1)
    assert len(log_of(copy)) < 30


def test_waiting_calls_are_divided_into_entries_of_bounded_size(start, monkeypatch):
    monkeypatch.setattr(protocol, "MAX_BATCH_BYTES", 3000)
    copy = start()
    futures = [copy.submit(Table.put, number, "x" * 2000) for number in range(7)]
    futures[-1].result()
    assert max(len(fields[1]) for _, fields in log_of(copy)) < 5000
    assert list(copy.proxy.rows) == list(range(7))


@pytest.mark.parametrize("cls", [Table, Refusing])
def test_call_that_is_missing_or_now_fails_is_left_out_only_once_that_is_accepted(start, cls):
    first = start(Newer)
    first.proxy.put("key", 1)
    first.proxy.clear()
    first.abort()
    with pytest.raises(CopyStoppedError, match="accept_history=") as raised:
        start(cls, timeout_s=30).proxy.put("key", 2)
    index = int(str(raised.value).rpartition("=")[2])
    assert start(cls, timeout_s=30, accept_history=index).proxy.rows == {"key": 1}


def test_copy_that_cannot_repeat_a_random_call_stops_before_it_can_outvote_anybody(start):
    first = start()
    first.proxy.put_random()
    first.abort()
    with pytest.raises(DivergedError, match="after put_random"):
        start().proxy.put("key", 1)


def test_copy_that_lacks_a_method_does_not_wait_for_a_snapshot_that_cannot_be_stored(start):
    newer = start(Newer).proxy
    newer.clear()
    newer.set_order()
    with pytest.raises(CopyStoppedError, match="clear"):
        start().proxy.put("key", 1)


def test_other_code_stops_if_the_copy_whose_state_counts_cannot_encode_it(start):
    first = start(Newer).proxy
    first.put("large", list(range(1000)))
    first.set_order()
    with pytest.raises(DivergedError, match="no other copy confirms"):
        start().snapshot()


def test_watch_compares_a_view_by_its_items_and_rejects_an_iterator(start):
    copy = start()
    copy.proxy.put("key", 1)
    values = copy.watch(lambda table: table.rows.values(), 0.2)
    assert next(values) == [1]
    with pytest.raises(TimeoutError):
        next(values)
    with pytest.raises(TypeError, match="returned an iterator"):
        next(copy.watch(lambda table: iter(table.rows)))
