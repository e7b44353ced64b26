"""Copies of one object on a simulated node, which learn its state in each of the possible ways."""

import functools
import itertools
from contextlib import ExitStack, contextmanager

from tests.support.format_1_objects import copy_of

from comity.blocks import SimulatedCluster

_NAMES = (f"value-{number}" for number in itertools.count())


@functools.cache
def client():
    return SimulatedCluster(nodes=1).client(1)


@contextmanager
def copies(cls, **common):
    """Yield a function that starts another copy of a new object."""
    name = next(_NAMES)
    with ExitStack() as stack:

        def start(cls=cls, **options):
            copy = copy_of(cls, client(), name, **common | options)
            stack.callback(copy.abort)
            return copy

        yield start


def every_proxy(start, first):
    """Yield the proxies of `first`, of a copy that replays the log, and of one that loads a snapshot."""
    yield first.proxy
    second = start()
    yield second.proxy
    first.snapshot()
    yield second.proxy
    first.close()
    second.close()
    yield start(create=False, initial=None).proxy
