"""Stores of format 2 hold these values, calls and digests, so every later release must reproduce them.

A line of `values_format_2.hex` has a name, the stored bytes and their digest. Add lines, but change none.
"""

import ipaddress
import pathlib
import re
from array import array
from collections import Counter, OrderedDict, defaultdict, deque

import pytest

from comity import blocks, clocks
from comity.blocks.replicated import Encoding
from comity.blocks.replicated.containers import methods_of
from comity.blocks.replicated.values import Codec, common_types
from comity.blocks.replicated.values.digests import digest

pytestmark = pytest.mark.slow
LINES = pathlib.Path(__file__).with_name("values_format_2.hex").read_text().splitlines()
STORED = {name: tuple(map(bytes.fromhex, rest)) for name, *rest in map(str.split, LINES)}
CODEC = Codec(list, [Encoding(array, array.tolist, lambda items: array("i", items))])
WRITES = {
    blocks.PNCounter: [("increment", 5), ("decrement", 2)],
    blocks.LWWRegister: [("set", [1])],
    blocks.ORSet: [("add", "b"), ("add", 1), ("add", "c"), ("pop",)],
    blocks.ORMap: [("set", "b", 1), ("set", "a", 2), ("popitem",)],
    blocks.EventualStore: [("write", "k", {"a": 1})],
    blocks.LamportClock: [("update", 7)],
    blocks.HybridClock: [("update", 1 << 40), ("increment",)],
    blocks.VectorClock: [("update", {"b": 3})],
}
CALLS = {
    set: [("update", [*"abcdef", 1, None, (2, 3)]), *[("pop",)] * 4, ("__ixor__", {7})],
    list: [("__iadd__", range(4)), ("__setitem__", slice(1, 3), "x"), ("__imul__", 2)],
    deque: [("extendleft", [1, 2]), ("__iadd__", [3]), ("rotate",)],
    dict: [("update", [("b", 1)]), ("__ior__", {"a": 2})],
    OrderedDict: [("update", {"a": 1, "b": 2}), ("move_to_end", "a")],
    Counter: [("update", "abb"), ("__isub__", Counter("a"))],
}


def python_values():
    for text in ("192.0.2.1", "2001:db8::1"):
        yield from (ipaddress.ip_address(text), ipaddress.ip_interface(text), ipaddress.ip_network(text))
    yield from (each("a/b") for each in (pathlib.Path, pathlib.PurePosixPath, pathlib.PureWindowsPath))
    yield from (re.compile("a+", re.MULTILINE), slice(1, 2, 3), defaultdict(frozenset), array("i", [1]))


def clock_values():
    dot, vector = clocks.Dot(1, 2), clocks.VectorClock.of({3: 4})
    yield from (dot, vector, clocks.DottedVersion(dot, vector), clocks.VersionSet(((1, 2, ("a",)),)))
    yield from (clocks.Causality.CONCURRENT, clocks.HybridTime.unpack(1 << 40 | 5), clocks.LamportTime(1, 2))


def block_values():
    yield blocks.VectorTime({"a": 1, 2: 3})
    for kind, writes in WRITES.items():
        value = kind("a")
        for number, (name, *args) in enumerate(writes):
            assert methods_of(list, ()).apply(value, (name, args, {}), (b"caller", 1, number)).error is None
        yield value


def pydantic_values():
    pydantic, core = pytest.importorskip("pydantic"), pytest.importorskip("pydantic_core")
    yield from (each("https://a.example/b") for each in (core.Url, pydantic.AnyUrl, pydantic.HttpUrl))
    yield from (each("postgres://a:1,b:2/db") for each in (core.MultiHostUrl, pydantic.PostgresDsn))
    yield from (pydantic.Secret(1), pydantic.SecretBytes(b"a"), pydantic.SecretStr("a"), pydantic.ByteSize(1))
    yield from (pydantic.NameEmail("A", "a@example.com"), pydantic.PaymentCardNumber("4242424242424242"))


FAMILIES = {
    "python": python_values,
    "clocks": clock_values,
    "blocks": block_values,
    "pydantic": pydantic_values,
}


@pytest.mark.filterwarnings("ignore:.*PaymentCardNumber")
@pytest.mark.parametrize("family", common_types._FAMILIES)
def test_every_common_type_keeps_its_bytes_and_its_digest(family):
    values = {type(each).__name__: each for each in FAMILIES[family]()}
    assert {name for name in common_types._family(family) if not name.endswith(("Url", "Dsn"))} <= set(values)
    for name, value in values.items():
        stored = STORED[f"{family}:{name}"]
        for each in (value, CODEC.decode(stored[0])):
            assert (CODEC.encode(each), digest(CODEC, each, {})) == stored, name


@pytest.mark.parametrize("kind", CALLS)
def test_logged_calls_of_a_container_keep_their_effect(kind):
    methods, state = methods_of(kind, ()), kind()
    log, expected = STORED[f"calls:{kind.__name__}"]
    for encoded, (name, *args) in zip(CODEC.decode(log), CALLS[kind], strict=True):
        assert methods.encode(name, tuple(args), {}) == encoded
        assert methods.apply(state, methods.decode(encoded), 0).error is None
    assert digest(methods.codec, state, {}) == expected
