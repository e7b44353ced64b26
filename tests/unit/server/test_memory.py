"""A long-running process frees cyclic garbage, and is not paused while its memory does not grow."""

from __future__ import annotations

import gc
from unittest.mock import Mock

import pytest

from comity.server import memory
from comity.server.memory import RECLAIM_INTERVAL_S, MemoryReclaimer


@pytest.mark.parametrize(
    ("grown", "collections", "trims"),
    [("nothing", 0, 0), ("blocks", 1, 0), ("heap", 1, 0), ("resident", 0, 1)],
)
def test_reclaimer_acts_once_on_each_kind_of_growth(
    monkeypatch: pytest.MonkeyPatch, grown: str, collections: int, trims: int
) -> None:
    sizes = {"blocks": 1000, "heap": 1000, "resident": 1000}
    collect, trim = Mock(), Mock()
    monkeypatch.setattr(gc, "collect", collect)
    monkeypatch.setattr(memory, "trim_heap", trim)
    monkeypatch.setattr(memory, "_allocated", lambda: (sizes["blocks"], sizes["heap"]))
    monkeypatch.setattr(memory, "resident_bytes", lambda: sizes["resident"])
    reclaimer = MemoryReclaimer(0.0)
    sizes[grown] = 1100
    reclaimer.poll(RECLAIM_INTERVAL_S - 1)
    assert (collect.call_count, trim.call_count) == (0, 0)
    for now_s in (RECLAIM_INTERVAL_S, 1e6):
        reclaimer.poll(now_s)
        assert (collect.call_count, trim.call_count) == (collections, trims)
