"""Common and registered types as arguments, results and state, through snapshots and reopening."""

import datetime
import ipaddress
import pathlib
import random
import re
import threading
from array import array
from copy import deepcopy

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.unit.blocks.replicated.reopening import copies, every_proxy

from comity import blocks, clocks
from comity.blocks.replicated import CopyStoppedError, Encoding, NotDoneError
from comity.blocks.replicated.values import Codec
from comity.blocks.replicated.values.digests import digest
from comity.blocks.replicated.values.snapshots import freeze

pytestmark = pytest.mark.slow


class Shelf:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)
        return item

    def add_array(self):
        self.items.append(array("i", [1]))

    def call(self, index, method, *args):
        return getattr(self.items[index], method)(*args)

    def count_afresh(self):
        fresh = blocks.PNCounter("a")
        fresh.increment()
        self.items[0].merge(fresh)


class Guarded:
    """Neither its attributes nor `deepcopy` can copy it."""

    def __init__(self, content):
        self.content, self.lock = content, threading.Lock()

    def __repr__(self):
        return f"Guarded({self.content!r})"


class Zone(datetime.tzinfo):
    def __init__(self, summer_month=0):
        self.summer_month = summer_month

    def utcoffset(self, moment):
        return datetime.timedelta(hours=2 if moment and moment.month == self.summer_month else 1)

    def tzname(self, _):
        return "parsed"


ARRAYS = Encoding(array, lambda each: (each.typecode, each.tolist()), lambda parts: array(*parts))
TYPES = [ARRAYS, Encoding(Guarded, lambda each: [each.content], lambda stored: Guarded(*stored))]
CODEC = Codec(Shelf, TYPES)
WRITES = {
    blocks.PNCounter: lambda n: [("increment", n)],
    blocks.LWWRegister: lambda n: [("set", [n])],
    blocks.ORSet: lambda n: [("add", n), ("add", str(n)), ("add", -n), ("pop",)],
    blocks.ORMap: lambda n: [("set", n, 1), ("set", str(n), 2), ("popitem",)],
    blocks.EventualStore: lambda n: [("write", n, {"a": n})],
    blocks.LamportClock: lambda n: [("update", n), ("stamp",)],
    blocks.HybridClock: lambda n: [("update", n << 40), ("increment",)],
    blocks.VectorClock: lambda n: [("update", {"b": n}), ("increment",)],
}


def used(kind, node, number):
    value = kind(node)
    for method, *args in WRITES[kind](number):
        getattr(value, method)(*args)
    return value


SMALL = st.integers(1, 9)
FROZEN = st.one_of(
    st.ip_addresses(),
    st.ip_addresses().map(ipaddress.ip_network),
    st.builds(lambda address, bits: ipaddress.ip_interface(f"{address}/{bits}"), st.ip_addresses(), SMALL),
    st.sampled_from(["fe80::1%eth0", "::ffff:1.2.3.4"]).map(ipaddress.ip_address),
    *(st.text("a/.").map(each) for each in (pathlib.Path, pathlib.PurePath, pathlib.PureWindowsPath)),
    st.builds(re.compile, st.sampled_from(["a+", b"(?i)b"]), st.sampled_from([0, re.MULTILINE])),
    st.dictionaries(SMALL | st.just("a"), SMALL).map(blocks.VectorTime),
    st.dictionaries(SMALL, SMALL).map(clocks.VectorClock.of),
    *(st.builds(each, SMALL, SMALL) for each in (clocks.Dot, clocks.LamportTime)),
    st.integers(0, 1 << 62).map(clocks.HybridTime.unpack),
    st.just(clocks.DottedVersion(clocks.Dot(1, 1), clocks.VectorClock())),
    st.just(clocks.VersionSet(((1, 1, ("a",)),))),
    st.sampled_from(clocks.Causality),
)
VALUES = st.recursive(
    FROZEN
    | st.builds(used, st.sampled_from(list(WRITES)), SMALL | st.just("a"), SMALL)
    | st.builds(array, st.just("i"), st.lists(SMALL)),
    lambda inner: st.lists(inner, max_size=3) | st.builds(Guarded, inner) | st.builds(slice, inner),
    max_leaves=3,
)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("format_", [1, 2])
@settings(max_examples=8, deadline=None)
@given(st.lists(VALUES, min_size=12, max_size=12), st.sets(FROZEN, max_size=4))
def test_generated_values_reach_every_copy(format_, values, members):
    for value in (*values, members):
        encoded = CODEC.encode(value)
        assert freeze(CODEC, value).finish({}) == (encoded, digest(CODEC, CODEC.decode(encoded), {}))
    with copies(Shelf, types=TYPES, format=format_) as start:
        copy = start()
        assert repr(copy.proxy.add(values)) == repr(values)
        assert copy.proxy.add(members) == members
        for shelf in every_proxy(start, copy):
            assert (repr(shelf.items[0]), shelf.items[1]) == (repr(values), members)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("format_", [1, 2])
def test_clocks_and_crdts_that_methods_change_stay_equal_in_every_copy(format_):
    draw, kinds = random.Random(format_), list(WRITES)
    with copies(Shelf, format=format_) as start:
        running = [start()]
        for kind in kinds:
            running[0].proxy.add(used(kind, "a", 3))
        for _ in range(3):
            running.append(start())
            for index, kind in enumerate(kinds):
                for call in WRITES[kind](draw.randrange(1, 9)):
                    draw.choice(running).proxy.call(index, *call)
            running[0].snapshot()
            assert len({CODEC.encode(deepcopy(each.proxy.items)) for each in running}) == 1


def test_replicas_inside_and_outside_an_object_lose_no_increment():
    with copies(Shelf) as start:
        shelf, given = start().proxy, used(blocks.PNCounter, "a", 1000)
        shelf.add(given)
        shelf.call(0, "increment", 100)
        returned = deepcopy(shelf.items[0])
        shelf.call(0, "increment", 100)
        for outside in (given, returned):
            outside.increment(10)
            shelf.call(0, "merge", outside)
            shelf.count_afresh()
        assert start().proxy.items[0].value == 1222


def test_crdt_pops_in_the_order_of_its_additions_and_not_of_hashes():
    with copies(Shelf) as start:
        copy = start()
        copy.proxy.add(blocks.ORSet(1))
        for call in [("__ior__", set("ghijkl")), ("__ixor__", list("fedcbl")), ("add", "a")]:
            copy.proxy.call(0, *call)
        copy.close()
        shelf = start().proxy
        assert "".join(shelf.call(0, "pop") for _ in range(11)) == "afedcbkjihg"


def test_zone_of_a_parser_becomes_a_timezone():
    noon = datetime.datetime(2030, 3, 1, 12, tzinfo=Zone())
    encoded, found = freeze(CODEC, noon).finish({})
    restored = CODEC.decode(encoded)
    assert (restored.isoformat(), restored.tzname()) == ("2030-03-01T12:00:00+01:00", "parsed")
    assert digest(CODEC, restored, {}) == found


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (datetime.datetime(2030, 3, 1, tzinfo=Zone(7)), "no fixed offset"),
        (datetime.datetime(2030, 3, 1, tzinfo=Zone(3)), "no fixed offset"),
        (blocks.ORSet(1, clock=lambda: 1), "clock function"),
        (blocks.HybridClock(clock=lambda: 1), "clock function"),
        (blocks.EventualStore(1, print), "replicate function"),
        ({Guarded(1)}, "mutable objects"),
    ],
    ids=range(6),
)
def test_value_that_would_change_is_rejected(value, message):
    with pytest.raises(TypeError, match=message):
        CODEC.encode(value)


def test_encoded_values_keep_their_identity_but_cannot_contain_themselves():
    values = [Guarded(number) for number in range(40)]
    restored = CODEC.decode(CODEC.encode(values * 2))
    assert [each.content for each in restored[:40]] == list(range(40))
    assert restored[:40] == restored[40:]
    values[0].content = values[0]
    with pytest.raises(ValueError, match="contains itself"):
        CODEC.decode(CODEC.encode(values))


def test_class_in_types_is_still_stored_by_its_attributes():
    address, codec = ipaddress.IPv4Address(1), Codec(Shelf, [ipaddress.IPv4Address])
    assert msgspec.msgpack.decode(codec.encode(address)) == ["object", "IPv4Address", ["_ip"], [1]]
    assert digest(codec, address, {}) == digest(CODEC, address, {})


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (ipaddress.ip_network("::ffff:102:300/120"), ["value", ["::ffff:1.2.3.0/120"], "python:IPv6Network"]),
        (clocks.Dot(1, 2), ["value", [["tuple", [1, 2]]], "clocks:Dot"]),
        (blocks.HybridClock("a"), ["encoded", [["tuple", ["a", 0, 10**9]]], "blocks:HybridClock"]),
        (
            blocks.ORSet(1),
            ["encoded", [["tuple", [1, ["tuple", []], ["tuple", []], ["tuple", []]]]], "blocks:ORSet"],
        ),
        (Guarded(1), ["encoded", [["list", [1]]], "<Guarded>"]),
    ],
    ids=range(5),
)
def test_stored_form_is_fixed(value, stored):
    assert msgspec.msgpack.decode(CODEC.encode(value)) == stored


@pytest.mark.parametrize(
    ("types", "message"),
    [
        ([Encoding(array, len, int)], "decodes to a int"),
        ([Encoding(array, abs, int)], "this array cannot be replicated"),
        ([Encoding(array, lambda same: same, int, frozen=True)], "nested more than"),
        ([ARRAYS, Encoding(array, len, int)], "two encodings"),
        ([Encoding(datetime.date, str, int)], "takes no Encoding"),
    ],
    ids=range(5),
)
def test_faulty_encoding_fails_before_anything_is_logged(types, message):
    with copies(Shelf) as start:
        with pytest.raises((TypeError, ValueError), match=message):
            start(types=types).proxy.add(array("i"))
        assert start().proxy.items == []


def test_call_is_refused_while_a_running_copy_lacks_the_encoding():
    with copies(Shelf) as start:
        old, new = start(), start(types=TYPES)
        old.proxy.add(1)
        with pytest.raises(NotDoneError, match="lacks the Encoding of array"):
            new.proxy.add([array("i")])
        old.close()
        new.proxy.add(array("i"))
        assert new.proxy.items == [1, array("i")]


@pytest.mark.parametrize("format_", [1, 2])
@pytest.mark.parametrize("end", ["abort", "close", "status"])
def test_copy_that_lacks_an_encoding_stops_and_loses_nothing(format_, end):
    with copies(Shelf, format=format_) as start:
        first = start(types=TYPES)
        first.proxy.add(array("i", [1]))
        getattr(first, end)()
        lacking = start()
        with pytest.raises(CopyStoppedError, match="Encoding of array is unknown"):
            lacking.proxy.add(2)
        lacking.close()
        assert start(types=TYPES).proxy.items == [array("i", [1])]


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("format_", [1, 2])
def test_value_that_a_method_creates_outlives_a_copy_that_lacks_its_encoding(format_):
    with copies(Shelf, format=format_) as start:
        old, new = start(), start(types=TYPES)
        old.proxy.add_array()
        new.proxy.add_array()
        if format_ == 2:
            with pytest.raises(ValueError, match="another copy cannot encode"):
                new.snapshot()
        old.close()
        new.close()
        assert start(types=TYPES).proxy.items == [array("i", [1])] * 2
