"""Stores hold these entries, so every later release must load them, and encode the same state alike."""

import datetime
import enum
from collections import deque
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import get_args

import pytest

import comity
from comity.blocks import CopyStoppedError, ReplicatedObject, SimulatedCluster
from comity.blocks.replicated.protocol import entries

ENTRIES = list(map(bytes.fromhex, Path(__file__).with_name("stream_format_1.hex").read_text().split()))
"""The initial snapshot, a batch that begins a checkpoint, a vote, its snapshot, and another batch."""


@dataclass
class Order:
    price: object


class Status(enum.Enum):
    OPEN = 1


class Shop:
    def __init__(self):
        self.orders = {}

    def put(self, key, order):
        self.orders[key] = order


@pytest.mark.slow
def test_stream_of_format_1_is_replayed_and_loaded_and_a_newer_one_is_not(tmp_path):
    first = [
        Order(Decimal("1.50")),
        Status.OPEN,
        {1, 2},
        1 << 70,
        datetime.date(2026, 1, 2),
        deque([b"x"], 3),
    ]
    commands = [("XADD", "replicated:Shop", f"7-{index}", "1", entry) for index, entry in enumerate(ENTRIES)]
    with comity.open(tmp_path, engine="memory") as store:
        store.execute(*commands[0])
        replaying = ReplicatedObject(Shop, store).proxy
        assert replaying.orders == {}
        store.execute_many(commands[1:], atomic=True)
        assert replaying.orders == ReplicatedObject(Shop, store).proxy.orders == {(1, "a"): first, "b": None}
        store.execute("XADD", "replicated:Shop", "7-*", "3", "")
        with pytest.raises(CopyStoppedError, match="newer version"):
            len(replaying.orders)


@pytest.mark.slow
def test_stream_of_format_2_gives_its_decided_calls_wherever_it_ends():
    """A line has the number of decided orders, the format and the entry. Every kind of entry occurs."""
    lines = [
        line.split() for line in Path(__file__).with_name("stream_format_2.hex").read_text().splitlines()
    ]
    log = [[version.encode(), bytes.fromhex(entry)] for _, version, entry in lines]
    assert {type(entries.decode(fields)) for fields in log} == set(get_args(entries.Entry))
    cluster = SimulatedCluster(nodes=1)
    for index, fields in enumerate(log):
        cluster.execute(1, "XADD", "whole", f"7-{index}", *fields)
        cluster.execute(1, "COPY", "whole", f"part-{index}")
        copy = ReplicatedObject(Shop, cluster.client(1), f"part-{index}", create=False)
        assert copy.proxy.orders == {key: Order(Decimal(key)) for key in range(int(lines[index][0]))}
        copy.abort()
