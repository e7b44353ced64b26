"""Releasing and packing the record of deleted keys changes none of its answers."""

import random

import pytest

from comity.store.old_formats import WITH_EXACT_WATCHES
from comity.store.state import deletions
from comity.store.state.deletions import Deletions


@pytest.mark.parametrize("seed", range(5))
def test_flushed_record_agrees_with_one_that_stays_in_memory(monkeypatch, seed):
    monkeypatch.setattr(deletions, "BLOCK_KEYS", 8)
    monkeypatch.setattr(deletions, "FULL_BLOCKS", 4)
    monkeypatch.setattr(deletions, "WATCH_BUCKETS", 1)
    draw, stored, read = random.Random(seed), {}, []
    flushed, plain = Deletions(), Deletions()
    flushed.load(b"", [], lambda suffix: read.append(suffix) or stored.get(suffix))
    writing = []
    for index in range(1, 1000):
        key = b"%d" % draw.randrange(30)
        if draw.random() < 0.2:
            stamp = index - draw.randrange(50)
            assert flushed.may_have_changed(key, stamp) == plain.may_have_changed(key, stamp)
        for each in (flushed, plain):
            each.record(key, index, index, WITH_EXACT_WATCHES)
        if draw.random() < 0.2:
            stored.update(writing)
            flushed.end_flush()
            writing = flushed.begin_flush()
    assert read
    assert list(flushed.rows()) == list(plain.rows())
