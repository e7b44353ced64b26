"""Stores hold these entries, so every later release must load them, and encode the same state alike."""

import datetime
import enum
from collections import deque
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import pytest

import comity
from comity.blocks import CopyStoppedError, ReplicatedObject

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
        store.execute("XADD", "replicated:Shop", "7-*", "2", "")
        with pytest.raises(CopyStoppedError, match="newer version"):
            len(replaying.orders)
