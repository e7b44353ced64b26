"""JSON paths: agreement with an RFC 9535 library, the listed differences, errors, limits, and a fuzz test."""

import random
import re

import jsonpath_rfc9535
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jsonpath_rfc9535.exceptions import JSONPathRecursionError

from comity.store.errors import CommandError, LimitError
from comity.store.types.json import documents, paths, rendering, selectors

DOCUMENT = {"a": [1, 2, {"b": True}], "x-y": {"1": "one", "$ref": None}, "é": [[1, 2], [3]], "it's": 0}


def find(path, document=DOCUMENT, charge=lambda _: None):
    return paths.parse(path.encode()).find(document, charge)


def values(path, document=DOCUMENT):
    return find(path, document).values


# -- the comparison with the library

NAMES = ["a", "b", "é"]
SCALARS = [None, True, False, -1, 2, 2.0, 2.5, 3, "", "a", "b", "é"]
"""0 and 1 are missing, because the library takes `[true]` and `[1]` for equal."""


class Generator:
    """Makes documents and valid RFC 9535 paths. They share a few names, so they often match."""

    def __init__(self, source):
        self.random, self.pick = source, source.choice
        self.most_selectors, self.open_filters = 2, 0

    def some(self, make, low, high):
        return [make() for _ in range(self.random.randint(low, high))]

    def document(self, depth=4):
        if not depth or (depth < 4 and self.random.random() < 0.3):
            return self.pick(SCALARS)
        children = self.some(lambda: self.document(depth - 1), 0, 4)
        return self.pick([children, dict(zip(self.random.sample(NAMES, 3), children, strict=False))])

    def step(self):
        return self.pick([f"'{self.pick(NAMES)}'", '"\\u00e9"', str(self.random.randint(-3, 3))])

    def selector(self, depth):
        kind = self.random.randrange(6 if depth else 4)
        if kind == 3:
            return ":".join(
                self.some(lambda: self.pick(["", "", "-5", "-2", "-1", "0", "1", "2", "5"]), 2, 3)
            )
        if kind < 3:
            return "*" if kind == 2 else self.step()
        self.open_filters += 1
        test = self.test(depth - 1)
        self.open_filters -= 1
        return "?" + test

    def start(self):
        """In a nested filter, the library takes `$` for the value of the outer filter."""
        return self.pick(["$", "@@@$", "@"][min(self.open_filters, 2)])

    def segment(self, depth):
        if self.random.random() < 0.3:
            return self.pick([".", ".."]) + self.pick([*NAMES, "*"])
        union = self.some(lambda: self.selector(depth), 1, self.most_selectors)
        return f"{self.pick(['', '', ' ', '..'])}[{', '.join(union)}]"

    def query(self, depth):
        return self.start() + "".join(self.some(lambda: self.segment(depth), 1, 2))

    def operand(self, depth):
        singular = self.start() + "".join(self.some(lambda: f"[{self.step()}]", 0, 2))
        constant = documents.render(self.pick(SCALARS)).decode()
        outside, self.most_selectors = self.most_selectors, 1  # In a call, the library misreads a union.
        call = self.pick([f"length({singular})", f"{self.pick(['count', 'value'])}({self.query(depth)})"])
        self.most_selectors = outside
        return self.pick([singular, singular, constant, constant, call])

    def test(self, depth):
        kind = self.random.randrange(6 if depth else 4)
        if kind == 0:
            return self.pick(["", "!"]) + self.query(depth)
        if kind < 4:
            return (
                self.operand(depth) + self.pick(["==", " != ", "<", "<=", " > ", ">="]) + self.operand(depth)
            )
        joined = self.pick([" && ", "||"]).join(self.some(lambda: self.test(depth - 1), 2, 3))
        return self.pick(["%s", "(%s)", "!(%s)"]) % joined


def places(document, location=()):
    """Yield the identity and the location of each array and object."""
    if isinstance(document, list | dict):
        yield id(document), location
        for step, child in document.items() if isinstance(document, dict) else enumerate(document):
            yield from places(child, (*location, step))


def compare_with_library(source):
    """Compare the places of the matches of a generated path, and return whether it had any."""
    generator = Generator(source)
    document, path = generator.document(), generator.query(2)
    place_of, found = dict(places(document)), find(path, document)
    try:
        nodes = jsonpath_rfc9535.find(path, document)
    except JSONPathRecursionError:  # Version 2 of the library rejects long filters.
        return False
    expected = []
    for node in nodes:
        value, location = document, []
        for step in node.location:  # The library keeps negative indexes.
            location.append(step % len(value) if isinstance(step, int) else step)
            value = value[step]
        expected.append(tuple(location))
    steps = list(zip(found.parents, found.steps, strict=True))
    assert [(*place_of[id(parent)], step) for parent, step in steps] == expected, (path, document)
    assert found.depths == list(map(len, expected))
    assert [id(parent[step]) for parent, step in steps] == list(map(id, found.values))
    return bool(steps)


@pytest.mark.slow
@settings(max_examples=100)
@given(st.randoms(use_true_random=False))
def test_paths_select_what_the_library_selects(source):
    compare_with_library(source)


@pytest.mark.parametrize("rounds", [300, pytest.param(20_000, marks=pytest.mark.soak)])
def test_seeded_paths_select_what_the_library_selects(rounds):
    source = random.Random(rounds)
    assert sum(compare_with_library(source) for _ in range(rounds)) > rounds / 3


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("$.x-y.1", ["one"]),
        ("$.x-y.$ref", [None]),
        ("$.a.[0]", [1]),
        ("$. a[-0] ", [1]),
        ("$.a[:99999999999999999999999]", DOCUMENT["a"]),
        ('$["it\\\'s"]', [0]),
        ("$.é[?@[*] > 2]", [[3]]),
        ("$.é[?@[*] != 2]", [[3]]),
        ("$[?length(@.*) == 1]", [DOCUMENT["a"], DOCUMENT["é"]]),
    ],
)
def test_forms_that_the_rfc_forbids_are_accepted(path, expected):
    with pytest.raises(jsonpath_rfc9535.JSONPathError):
        jsonpath_rfc9535.compile(path)
    assert values(path) == expected


def test_filters_tell_booleans_from_numbers_at_any_depth():
    assert repr(values("$[?@ == 1]", [True, 1, 1.0, "1"])) == "[1, 1.0]"
    assert repr(values("$[?@ == $[0]]", [[1], [True], [1.0]])) == "[[1], [1.0]]"
    assert values("$[?@ < 2]", [False, True]) == []


# -- legacy paths


@pytest.mark.parametrize(
    ("legacy", "path"),
    [
        (".", "$"),
        ("a", "$.a"),
        (".a[-1].b", "$.a[-1].b"),
        ("['x-y'].1", "$['x-y']['1']"),
        ('.["é"][0]', "$.é[0]"),
        ("$ref", "$['$ref']"),
        ("..b", "$..b"),
        ("*", "$.*"),
        ("a[?(@>1)]", "$.a[?(@>1)]"),
    ],
)
def test_legacy_path_means_the_same_as_its_dollar_form(legacy, path):
    old, new = paths.parse(legacy.encode()), paths.parse(path.encode())
    assert (old.is_legacy, new.is_legacy, old.segments) == (True, False, new.segments)


def test_only_a_last_single_name_can_be_created():
    parent, name = paths.parse(b"a[2]['new']").parent_and_name()
    assert (parent.segments, parent.is_definite, name) == (paths.parse(b"$.a[2]").segments, True, "new")
    for text in (b"$", b"$.a[0]", b"$..a", b"$['a','b']", b"$.*"):
        assert paths.parse(text).parent_and_name() is None
    assert not any(paths.parse(text).is_definite for text in (b"$..a", b"$[0,1].a", b"$[:1]", b"$[?@]"))


# -- errors and limits


@pytest.mark.parametrize(
    ("path", "error"),
    [
        (b"", "expected a name, '*' or '[' at position 1"),
        (b"$..", "expected a name, '*' or '[' at position 4"),
        (b"a.b]", "expected '.' or '[' at position 4"),
        (b".a[1", "expected ']' at position 5"),
        (b"$[01]", "expected ']' at position 4"),
        (b"$[]", "expected an index, a slice, a quoted name, '*' or '?' at position 3"),
        (b"$['a]", "unterminated string at position 3"),
        (b"$['\\ud800']", "invalid escape in the string at position 3"),
        (b"$.a\xff", "invalid UTF-8 at position 4"),
        (b"$[?1]", "expected a comparison at position 5"),
        (b"$[?(@.a]", "expected ')' at position 8"),
        (b"$[?@<1e999]", "number out of range at position 6"),
        (b"$[?@ =~ 'a']", "regular expressions (=~, match and search) are not supported at position 6"),
        (b"$[?match(@, 'a')]", "regular expressions (=~, match and search) are not supported at position 4"),
        (b"$[?sum(@) > 1]", "the supported functions are count, length and value at position 4"),
        (b"$[?" + b"(" * 5000, "more than 32 levels of nesting at position 36"),
        (b"$" + b"[?@" * 5000, "more than 32 levels of nesting at position 100"),
        (b"$[?" + b"!" * 5000, "more than 32 levels of nesting at position 36"),
    ],
    ids=lambda text: repr(text[:20]),
)
def test_malformed_path_gets_a_reason_and_a_position(path, error):
    with pytest.raises(CommandError) as caught:
        paths.parse(path, allows_regexes=False)
    assert str(caught.value) == "ERR invalid JSON path: " + error


def test_long_path_is_rejected():
    assert values("$" + ".a" * (paths.MAX_PATH_BYTES // 2 - 1)) == []
    with pytest.raises(LimitError, match="16384 bytes"):
        paths.parse(b"$" + b".a" * (paths.MAX_PATH_BYTES // 2))


@pytest.mark.parametrize(
    ("path", "visits"),
    [("$", 0), ("$.a[2].b", 21), ("$.*", 13), ("$..b", 35), ("$.a[?@.b == true]", 26), ("$[?@ == $.é]", 28)],
)
def test_counted_work_stays_as_it_was_logged(path, visits):
    charged = []
    find(path, charge=charged.append)
    assert charged == [visits]


DEEP = documents.parse(b"[" * 128 + b"]" * 128)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("path", "document", "limit"),
    [
        ("$" + "..*" * 9, DEEP, "visits"),
        ("$" + "[0,0]" * 60, DEEP, "matches"),
        ("$" + "[?$" * 30 + "]" * 29 + "]", [0, 0], "visits"),
        ("$[?@[*] == @[*]]", [[0] * 500], "visits"),
        ("$[?$[0] == $[1]]", [[0] * 500] * 500, "visits"),
        ("$[?$[0] < $[1]]", ["a" * 500_000] * 500, "visits"),
    ],
    ids=["descendants", "unions", "filters", "pairs", "long arrays", "long strings"],
)
def test_exploding_path_stops_at_a_limit_and_is_charged(path, document, limit, monkeypatch):
    monkeypatch.setattr(selectors, "FREE_VISITS", 10_000)
    monkeypatch.setattr(selectors, "MAX_VISITS", 40_000)
    monkeypatch.setattr(selectors, "MAX_MATCHES", 10_000 if limit == "visits" else 1000)
    charged = []
    with pytest.raises(LimitError, match=limit):
        find(path, document, charged.append)
    assert 0 < sum(charged) <= min(40_000, 10_000 + 4 * len(documents.render(document)))


def test_a_large_document_allows_more_visits(monkeypatch):
    monkeypatch.setattr(selectors, "FREE_VISITS", 10)
    assert len(values("$..*", [[0, []]] * 100)) == 300


def test_overlapping_values_and_indentation_cannot_exceed_the_limit_on_results(monkeypatch):
    monkeypatch.setattr(rendering, "MAX_RESULT_BYTES", 1000)
    assert paths.parse(b"$[0,0]").values(["a" * 498], lambda _: None) == ["a" * 498] * 2
    with pytest.raises(LimitError, match="result"):
        paths.parse(b"$..*").values(DEEP, lambda _: None)
    with pytest.raises(LimitError, match="result"):
        documents.render(DEEP, indent=b" ")


TOKENS = [*"$@.[]()*,:!<aé0\"'\\ ", "..", "[?", "==", "=~", "&&", "||", "-1", "1e999", "true", "count("]


@pytest.mark.parametrize("rounds", [400, pytest.param(40_000, marks=pytest.mark.soak)])
def test_mutated_path_is_evaluated_or_gets_a_position(rounds):
    source = random.Random(rounds)
    generator = Generator(source)
    for _ in range(rounds):
        text = generator.query(2).encode()
        for _ in range(source.randint(1, 2)):
            at = source.randrange(len(text) + 1)
            text = text[:at] + source.choice(TOKENS).encode() + text[at + source.randint(0, 2) :]
        try:
            path = paths.parse(text)
        except CommandError as error:
            position = int(re.fullmatch(r"ERR .* at position (\d+)", str(error))[1])
        else:
            documents.render(path.find(DOCUMENT, lambda _: None).values)
            continue
        assert 1 <= position <= len(text) + 1, text
