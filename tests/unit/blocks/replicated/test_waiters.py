"""Waiting for a replicated object, its status and its spans, in virtual time."""

import asyncio
import concurrent.futures
import ipaddress
import pathlib
from collections import OrderedDict, defaultdict, deque

import pytest
from tests.support.format_1_objects import copy_of
from tests.unit.blocks.replicated.reopening import copies

from comity import AsyncClient
from comity.blocks import (
    CopyStoppedError,
    LamportClock,
    NotDoneError,
    ORSet,
    ReplicatedObject,
    SimulatedCluster,
    Trace,
    UnknownOutcomeError,
)

pytestmark = pytest.mark.slow


class Box:
    def __init__(self):
        self.items = []

    def put(self, item):
        self.items.append(item)

    def take(self):
        return self.items.pop(0)


@pytest.fixture
def cluster():
    return SimulatedCluster(1)


@pytest.fixture
def box(cluster):
    return ReplicatedObject(Box, cluster.client(1))


def test_wait_writes_nothing_and_runs_its_condition_once_for_each_state(cluster, box):
    seen = []
    future = box.when(lambda state: seen.append(len(state.items)) or state.items)
    cluster.run(0.5)
    before = box.status().log_index
    with pytest.raises(TimeoutError):
        box.wait_until(lambda state: state.items, 2)
    assert box.status().log_index == before
    ReplicatedObject(Box, cluster.client(1)).proxy.put(1)
    list.append(future.result(0.1), "to a copy")
    assert (seen, box.proxy.items) == ([0, 1], [1])


def test_wait_outlasts_a_loss_of_quorum_that_the_status_reports():
    cluster = SimulatedCluster()
    box = ReplicatedObject(Box, cluster.client(1), timeout_s=1)
    assert box.status().state == "starting"
    future = box.when(lambda state: state.items)
    cluster.run_until(lambda: box.status().state == "ready")
    for node in (2, 3):
        cluster.crash(node)
    cluster.run(12)
    status = box.status()
    assert (status.state, bool(status.reason), status.staleness_s > 10) == ("unavailable", True, True)
    cluster.restart(2)
    ReplicatedObject(Box, cluster.client(2)).proxy.put(1)
    assert future.result(10) == [1]
    cluster.run_until(lambda: box.status().state == "ready")


@pytest.mark.parametrize("stop", [ReplicatedObject.close, ReplicatedObject.abort])
def test_waits_end_with_their_copy(cluster, box, stop):
    futures = [box.when(lambda _: False)]
    cluster.run(0.2)
    futures.append(box.when(lambda _: False))
    stop(box)
    futures.append(box.when(lambda _: True))
    assert [type(each.exception(0)) for each in futures] == [CopyStoppedError] * 3
    assert (box.status().state, box.status().reason) == ("stopped", "it was closed")


def test_cancelled_wait_is_forgotten(cluster, box):
    seen = []
    future = box.when(seen.append)
    cluster.run_until(lambda: seen)
    assert future.cancel()
    box.proxy.put(1)
    assert len(seen) == 1
    assert concurrent.futures.wait([future], 0).done == {future}


def test_faulty_condition_fails_only_its_own_wait(box):
    future = box.when(lambda state: state.items)
    for condition, error in [
        (lambda state: state.items[0], IndexError),
        (lambda _: box.proxy.put("inside"), RuntimeError),
        (lambda _: box.wait_until(bool), RuntimeError),
    ]:
        with pytest.raises(error):
            box.wait_until(condition)
    for start in (box.wait_until, box.when, box.watch, box.awatch):
        for wrong in (True, Box.take, asyncio.sleep):
            with pytest.raises(TypeError):
                start(wrong)
    box.proxy.put(1)
    assert future.result(1) == [1]


def boxed(items):
    box = Box()
    box.items = items
    return box


CHANGES = {
    "pop": (deque, deque.pop),
    "rotate": (deque, deque.rotate),
    "set": (set, set.pop),
    "method": (lambda items: boxed(list(items)), lambda box: box.take()),
    "attribute": (lambda items: boxed(list(items)), lambda box: setattr(box, "seen", True)),
    "missing key": (lambda items: boxed(defaultdict(list, enumerate(items))), lambda box: box.items["a"]),
    "nested": (lambda items: {n: [n] for n in items}, lambda lists: lists[1].append(1)),
    "last": (lambda items: [[n] for n in items], lambda lists: lists[-1].pop()),
    "order": (OrderedDict.fromkeys, lambda keys: keys.move_to_end(2)),
    "then raises": (list, lambda items: items.pop() / 0),
    "generator": (list, lambda items: (items.pop() for _ in "a")),
    "CRDT": (lambda items: [ORSet(1).__ior__(items)], lambda sets: sets[0].pop()),
    "encoded": (lambda _: [LamportClock()], lambda clocks: clocks[0].increment()),
}


@pytest.mark.soak_combinations("method-2-5")
@pytest.mark.parametrize(("format_", "size"), [(1, 5), (2, 5), (2, 300)])
@pytest.mark.parametrize("name", CHANGES)
def test_condition_that_changes_the_object_fails_and_leaves_no_trace(name, format_, size):
    build, condition = CHANGES[name]
    initial = build(range(size))
    with copies(type(initial), initial=initial, format=format_) as start:
        copy = start()
        encode = copy._methods.codec.encode
        faulty, other = copy.when(lambda state: condition(state)), copy.when(encode)  # noqa: PLW0108
        with pytest.raises(TypeError, match="changed the object"):
            faulty.result(1)
        assert other.result(1) == encode(initial)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("format_", [1, 2])
def test_change_by_a_wait_reaches_neither_calls_nor_the_last_snapshot(format_):
    with copies(list, format=format_) as start:
        copy = start()
        faulty = copy.when(lambda jobs: jobs and jobs.pop())
        for job in range(3):
            copy.proxy.append(job)
        assert isinstance(faulty.exception(1), TypeError)
        with pytest.raises(TypeError, match="changed the object"):
            next(copy.watch(lambda jobs: jobs.pop()))
        copy.close()
        assert start().proxy == [0, 1, 2]


@pytest.mark.ci_cases("1000")
@pytest.mark.parametrize("size", [0, 1000])
def test_caches_that_a_condition_fills_are_no_change(size):
    items = [pathlib.Path("a"), ipaddress.ip_network("192.0.2.0/24"), float("nan"), *range(size)]
    items.append(items)
    with copies(list, initial=items) as start:
        assert start().wait_until(lambda items: (hash(items[0]), items[1].broadcast_address), 1)


def test_watch_yields_the_latest_value_that_differs_through_an_upgrade(cluster):
    box = copy_of(Box, cluster.client(1), format=1)
    items = box.watch(lambda state: state.items, 0.5)
    list.extend(next(items), [1, 2])  # This must not hide the change.
    box.proxy.put(1)
    box.proxy.put(2)
    box.upgrade()
    assert next(items) == [1, 2]
    box.proxy.put(3)
    assert next(items) == [1, 2, 3]
    first, whole = box.watch(lambda state: state.items[0], 0.5), box.watch(lambda state: state, 0.5)
    assert next(first) == 1
    box.proxy.put(4)
    assert next(whole).items == [1, 2, 3, 4]
    for unchanged in (first, whole):
        with pytest.raises(TimeoutError):
            next(unchanged)


def test_tasks_wait_in_virtual_time(box):
    async def main():
        sizes = box.awatch(lambda state: len(state.items))
        assert await anext(sizes) == 0
        with pytest.raises(TimeoutError):
            await box.await_until(lambda state: state.items, 0.1)
        return await asyncio.gather(
            box.await_until(lambda state: state.items), anext(sizes), box.acall(Box.put, 7)
        )

    assert asyncio.run(main()) == [[7], 1, None]


def test_proxy_leaves_the_names_of_the_handle_to_the_class(cluster):
    names = ["wait_until", "await_until", "when", "watch", "awatch", "status"]
    cls = type("Own", (), dict.fromkeys(names, lambda _: "own"))
    proxy = ReplicatedObject(cls, cluster.client(1)).proxy
    assert {getattr(proxy, name)() for name in names} == {"own"}


def test_calls_and_waits_add_spans(box):
    trace = Trace()
    with trace.span("request") as request:
        box.submit(Box.take).exception()
        box.proxy.put(1)
        box.wait_until(lambda state: state.items)
    assert [(each.operation, each.error) for each in trace.spans[1:]] == [
        ("comity Box.take", "IndexError"),
        ("comity Box.put", None),
        ("comity Box.wait_until", None),
    ]
    assert all(each.parent_id == request.span_id and each.end_time for each in trace.spans[1:])


@pytest.mark.parametrize("kind", [NotDoneError, UnknownOutcomeError])
def test_repr_of_an_error_has_its_message(kind):
    assert repr(kind("no quorum")) == f"{kind.__name__}('no quorum')"


@pytest.mark.parametrize("cls", [Box, deque])
def test_proxy_from_a_with_block_says_where_to_wait(cluster, cls):
    with ReplicatedObject(cls, cluster.client(1), "box") as proxy:
        for name in ("wait_until", "awatch", "status", "acall", "proxy"):
            with pytest.raises(AttributeError, match=f"{name} belongs to the ReplicatedObject"):
                getattr(proxy, name)
        with pytest.raises(AttributeError, match=r"no attribute 'missing'$"):
            _ = proxy.missing


def test_asyncio_client_without_failover_is_rejected_with_advice():
    with pytest.raises(TypeError, match=r"comity\.AsyncClient without a connection pool"):
        ReplicatedObject(Box, AsyncClient(unix_socket_path="unused"))
