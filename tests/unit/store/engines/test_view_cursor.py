"""A view reads the state at its creation, however its scans are split."""

import random
from contextlib import closing

import pytest

from comity.store.engines.rocksdb import RocksEngine


def random_key(rng):
    prefix = rng.choice([b"", b"a", b"a\0\0", b"b" * 62, b"b" * 70, b"c\xff\xff"])
    return prefix + bytes(rng.choices([0, 1, 2, 100, 254, 255], k=rng.randrange(4)))


def churn(engine, model, rng):
    cleared = [tuple(sorted([random_key(rng), random_key(rng)]))] if rng.random() < 0.2 else []
    puts = {random_key(rng): rng.randbytes(300) if rng.random() < 0.3 else None for _ in range(300)}
    engine.write(puts.items(), cleared)
    for start, end in cleared:
        model.update({key: None for key in model if start <= key < end})
    model.update(puts)
    if rng.random() < 0.6:
        engine.sync()


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(8))
def test_view_that_gives_up_often_agrees_with_a_dictionary(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("comity.store.engines.view_cursor.MAX_SKIPPED_RECORDS", 1 + 3 * seed)
    rng, model = random.Random(seed), {}
    with closing(RocksEngine(str(tmp_path))) as engine:
        for _ in range(5):
            churn(engine, model, rng)
        view, expected = engine.view(), sorted(item for item in model.items() if item[1] is not None)
        churn(engine, model, rng)
        for _ in range(10):
            keys = [random_key(rng) for _ in range(20)]
            assert list(map(view.get, keys)) == list(map(dict(expected).get, keys))
            start, end = sorted(keys[:2])
            assert list(view.scan(start, end)) == [item for item in expected if start <= item[0] < end]
        assert list(view.scan(b"", b"\xff" * 8)) == expected
