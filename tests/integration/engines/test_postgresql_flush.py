"""PostgreSQL deletes the pages of a flush as the simulated backend does."""

import random
import secrets
from contextlib import closing

import pytest

from comity.node.groups.external.layout import ALL_VALUES, watch_place
from comity.protocols.engine.contract import (
    ABSENT,
    ANY,
    PLACE_BYTES,
    PROBE,
    VALUES,
    Commit,
    Fenced,
    Range,
    Row,
    Space,
    place_of,
)
from comity.server.external.postgresql import PostgreSQL
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.store.leaderless.registers import encode_register
from comity.store.state.probe_keys import SUFFIX

START, GUARD = VALUES + bytes(8), Row(PROBE, None, ABSENT)


@pytest.fixture
def engine(postgresql):
    with closing(PostgreSQL(postgresql.url)) as connected:
        yield connected


def generated_rows(stream):
    for number in range(60):
        key = b"key%d" % number + stream.choice([b""] * 9 + [SUFFIX])
        if value := stream.choice((None, encode_register(b"plain", 1, 0), b"\x83divided")):
            yield Row(place_of(key), value, ANY)
        if (end := stream.choice((None, b"", b"-", place_of(key)[:PLACE_BYTES]))) is not None:
            yield Row(watch_place(key), encode_register(bytes(8) + end, 1, 2), ANY)


@pytest.mark.parametrize("seed", range(5))
def test_each_page_equals_that_of_the_model(engine, seed):
    model, space, other = SimulatedEngine(), Space(secrets.token_hex(10), 1), Space(secrets.token_hex(10), 1)
    model.answer_rows, rows = 100, list(generated_rows(random.Random(seed)))
    for backend, filled in (engine, space), (engine, other), (model, space):
        backend.fence(filled)
        backend.commit(filled, Commit({}, (), (), rows))

    def places(backend, read):
        return sorted(row.place for row in backend.snapshot(read, (), [Range(b"a", b"z")]))

    start = START
    while start != ALL_VALUES.end:
        page = engine.delete_values(space, start, 1 + 3 * seed, GUARD)
        assert page == model.delete_values(space, start, 1 + 3 * seed, GUARD)
        assert places(engine, space) == places(model, space)
        start = page[0]
    assert len(places(engine, space)) < len(places(engine, other)) == len(rows)


def test_guard_and_fence_stop_a_page(engine):
    space, row = Space(secrets.token_hex(10), 2), Row(place_of(b"key"), encode_register(b"", 1, 0), ANY)
    engine.fence(space)
    engine.write(space, [row, Row(PROBE, b"", ANY)])
    assert engine.delete_values(space, START, 10, GUARD) is None
    with pytest.raises(Fenced):
        engine.delete_values(space._replace(epoch=1), START, 10, engine.read(space, [PROBE])[0])
    assert engine.read(space, [row.place])[0].value == row.value
