"""Spares most runs two walks through the heap, which holds thousands of collected tests here."""

import pytest

from comity.blocks.programs.core import garbage
from comity.blocks.programs.run import runs


@pytest.fixture(autouse=True)
def _without_walks_through_the_heap(request, monkeypatch):
    monkeypatch.setattr(garbage, "RUNS_PER_FULL_COLLECTION", 100)
    if "datetime" not in request.path.read_text():
        monkeypatch.setattr(runs, "stored_clocks", list)
