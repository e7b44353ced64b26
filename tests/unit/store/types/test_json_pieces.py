"""A long read decodes a large document in pieces, with the result of decoding it at once."""

import random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.types.json import documents, piecewise, rendering, selectors


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(piecewise, "PIECE_BYTES", 20)


def value(rng, depth):
    kind = rng.randrange(3) if depth else 0
    if kind == 0:
        return rng.choice([None, True, -1, 2**64 - 1, 1.0, 1e300, "", 'é"\\,', "[{" * 20, ",\\", "],"])
    children = [value(rng, depth - 1) for _ in range(rng.randrange(5))]
    return children if kind == 1 else {f'"{9 - n},]' * n: child for n, child in enumerate(children)}


def test_pieces_give_the_same_document(monkeypatch):
    rng = random.Random(0)
    for _ in range(300):
        text = documents.render(value(rng, 5))
        monkeypatch.setattr(piecewise, "PIECE_BYTES", rng.randrange(1, 60))
        assert documents.render(piecewise.decode_in_pieces(text, lambda: None)) == text


@pytest.mark.parametrize("elements", [[[n] for n in range(50)], [*range(49), [49]]])
def test_long_read_handles_no_more_than_a_piece_at_a_time(monkeypatch, elements):
    replica, sizes, decode = Replica(Log()), [], piecewise.decode
    compact = rendering.compact
    replica.run([b"JSON.SET", b"key", b"$", documents.render({"all": elements})])
    monkeypatch.setattr(piecewise, "decode", lambda text: sizes.append(len(text)) or decode(text))
    monkeypatch.setattr(selectors, "FREE_VISITS", 1)
    monkeypatch.setattr(rendering, "compact", lambda value: sizes.append(len(text := compact(value))) or text)
    read = replica.machine.begin_long_read(words("JSON.GET key $.all[49]"), 2)
    read.run(lambda: False)
    replica.machine.end_long_read(read)
    assert read.reply == b"$6\r\n[[49]]\r\n"
    assert 0 < max(sizes) < 45
