"""A command on one scalar leaves the rest of its document as text, with the result of decoding it all."""

import json
import random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.state.context import CommandContext
from comity.store.types.json import access, documents, members, selectors, stored

NAMES = ["a", "b", "", ",", ":", '"', "\\", "é", ',"a":', "\n"]
SCALARS = [None, True, 7, -1, 2**64 - 1, 1.5, -1e300, "", "é", '"a":', ',{"a":1}', "\\", "],[", "x,"]
COMMANDS = [
    "GET",
    "TYPE",
    "STRLEN",
    "ARRLEN",
    "TOGGLE",
    "NUMINCRBY 2",
    'STRAPPEND "\\""',
    "SET [1]",
    "SET 5 NX",
]


def value(rng, depth):
    kind = rng.randrange(4) if depth else 0
    if kind == 0:
        return rng.choice(SCALARS)
    if kind == 1:
        return [value(rng, depth - 1) for _ in range(rng.randrange(5))]
    names = rng.sample(NAMES, rng.randrange(4))
    if kind == 2:
        return {name: value(rng, depth - 1) for name in names}
    return [{name: value(rng, depth - 1) for name in names} for _ in range(rng.randrange(4))]


def path_into(rng, document):
    """Return a definite path, which usually leads to a scalar."""
    path = "$"
    while document and isinstance(document, list | dict) and rng.random() < 0.95:
        step = rng.choice(list(document)) if isinstance(document, dict) else rng.randrange(-1, len(document))
        path += f"[{json.dumps(rng.choice([*NAMES, 0, 1, 5]) if rng.random() < 0.15 else step)}]"
        document = document[step]
    return path.encode()


def outcomes(monkeypatch):
    """Return the reply, the counted work and the stored text after each of some generated commands."""
    rng, replica, visits, results = random.Random(0), Replica(Log()), [], []
    monkeypatch.setattr(CommandContext, "charge_visits", lambda _, count: visits.append(count))
    for _ in range(1500):
        document, (name, *arguments) = value(rng, 3), rng.choice(COMMANDS).encode().split()
        replica.run([b"JSON.SET", b"key", b"$", documents.render(document)])
        visits.clear()
        reply = replica.run([b"JSON." + name, b"key", path_into(rng, document), *arguments])
        results.append((reply, sum(visits), replica.run(words("JSON.GET key"))))
    return results


@pytest.mark.parametrize("searched_bytes", [40, members.SEARCHED_BYTES])
def test_replies_work_and_text_equal_those_of_the_general_walk(monkeypatch, searched_bytes):
    spans = []
    monkeypatch.setattr(members, "SEARCHED_BYTES", searched_bytes)
    monkeypatch.setattr(members, "MIN_BYTES_FOR_ARRAYS", 0)
    monkeypatch.setattr(
        access, "scalar_span", lambda *args: spans.append(members.scalar_span(*args)) or spans[-1]
    )
    quick = outcomes(monkeypatch)
    assert sum(map(bool, spans)) > 50
    monkeypatch.setattr(access, "scalar_span", lambda text, labels: None)
    monkeypatch.setattr(selectors, "follow", lambda steps, start: None)
    assert quick == outcomes(monkeypatch)


@pytest.mark.parametrize("seed", range(3))
def test_leaps_through_a_long_array_of_uneven_elements_end_at_the_right_one(seed):
    rng, found = random.Random(seed), 0
    for _ in range(20):
        texts = [',{"t"', "", [1, 2], "x" * rng.choice([9, 400])]
        items = [{"t": rng.choice(texts), "n": at} for at in range(300)]
        text = documents.render({"a": items, "b": items[: rng.choice([0, 300])]})
        for index in (1, 2, 299, 300, 301, *rng.sample(range(300), 10)):
            if span := members.scalar_span(text, [b'"a":', index, b'"n":']):
                assert text[span[0] : span[1]] == b"%d" % items[index]["n"]
                assert span[0] < text.index(b'"b":')
                found += 1
    assert found > 230


def test_change_of_one_number_in_a_long_array_decodes_only_that_number(monkeypatch):
    replica, decoded, decode = Replica(Log()), [], stored.decode
    items = [{"name": f"item {number}", "price": number} for number in range(500)]
    replica.run([b"JSON.SET", b"key", b"$", documents.render({"id": 1, "items": items})])
    monkeypatch.setattr(stored, "decode", lambda text: decoded.append(text) or decode(text))
    replica.run(words("JSON.NUMINCRBY key $.items[321].price 1"))
    assert decoded == [b"321"]


@pytest.mark.parametrize("path", [rb'$["\ud800"]', b"$.\xff", b"$['\xed\xa0\x80']"])
def test_name_that_no_document_can_have_is_an_error(path):
    replica = Replica(Log())
    replica.run(words("JSON.SET key $ {}"))
    assert "ERR" in repr(replica.run([b"JSON.GET", b"key", path]))
