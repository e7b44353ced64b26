"""A scan of pending entries agrees with a plain list, and loads each leaf a few times, not for each entry."""

import random
from unittest import mock

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.resp import array, bulk, integer
from comity.formats.versions import SUPPORTED
from comity.store.old_formats import WITH_ENGINES
from comity.store.types.elements import TOO_MANY_ELEMENTS
from comity.store.values.rows import Rows
from comity.store.values.tree import Tree

SIZE = 1000


def filled(log):
    """Return a replica, and the (ID, consumer, idle time) of its pending entries."""
    replica, draw, pending = Replica(log), random.Random(1), []
    replica.run(*[words(f"XADD s {n} f v") for n in range(1, SIZE + 1)], words("XGROUP CREATE s g $"))
    for first in range(1, SIZE, 10):
        consumer, idle_ms, ids = draw.choice("aaab"), draw.randrange(100), range(first, first + 10)
        replica.run(
            words(f"XCLAIM s g {consumer} 0 {' '.join(map(str, ids))} IDLE {idle_ms} RETRYCOUNT 2 FORCE")
        )
        pending += [(n, consumer, idle_ms) for n in ids]
    return replica, pending


@pytest.fixture(scope="module")
def replica():
    return filled(Log(format=SUPPORTED.newest))[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry_format", "limit"), [(WITH_ENGINES, 0), (SUPPORTED.newest, 0), (SUPPORTED.newest, 70)]
)
def test_xpending_agrees_with_a_list(entry_format, limit):
    (replica, pending), draw = filled(Log(format=entry_format, max_elements=limit)), random.Random(2)
    for _ in range(200):
        first, name = draw.randrange(SIZE), draw.choice(["", "a", "b"])
        last, count = first + draw.choice([0, 69, 70, SIZE]), draw.choice([0, 1, 15, 70, 71, SIZE])
        least_ms = draw.choice([-5, 0, 100, draw.choice(pending)[2], draw.choice(pending)[2]])
        scanned, found = 0, []
        for n, owner, idle_ms in pending:
            if first <= n <= last and name in ("", owner) and len(found) < count:
                scanned += 1
                if idle_ms >= least_ms:
                    found.append(
                        array([bulk(b"%d-0" % n), bulk(owner.encode()), integer(idle_ms), integer(2)])
                    )
        expected = b"-%b\r\n" % (TOO_MANY_ELEMENTS % limit) if 0 < limit < scanned else array(found)
        assert replica.run(words(f"XPENDING s g IDLE {least_ms} {first} {last} {count} {name}")) == [expected]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "most_loads"),
    [
        ("XPENDING s g IDLE 500 - + 10", 80),
        ("XPENDING s g IDLE 500 - + 10 a", 200),
        ("XPENDING s g IDLE 1 - + 1", 20),
        ("XPENDING s g IDLE 1 - + 1 a", 30),
        ("XPENDING s g - + 1000", 80),
        ("XPENDING s g - + 1000 a", 200),
        ("XINFO STREAM s FULL COUNT 0", 500),
        ("XINFO CONSUMERS s g", 20),
        ("XAUTOCLAIM s g a 500 0", 200),
        ("XREADGROUP GROUP g a CLAIM 500 STREAMS s >", 80),
    ],
)
def test_poll_needs_few_loads_and_lookups(replica, command, most_loads):
    with (
        mock.patch.object(Rows, "load", autospec=True, side_effect=Rows.load) as load,
        mock.patch.object(Tree, "get", autospec=True, side_effect=Tree.get) as get,
    ):
        assert replica.run(words(command))[0].startswith(b"*")
    assert 0 < load.call_count + get.call_count <= most_loads
