"""The schema of everything stored or sent equals the committed description in `schema/schema.txt`."""

import enum
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from tests.releases import sources
from tests.releases.schema import description, discovery
from tests.releases.schema.comparison import differences
from tests.releases.schema.description import Entry

DESCRIPTION = Path(__file__).parent / "schema" / "schema.txt"
ADVICE = """
Data stored by a release must open in every later release, and nodes of two releases must work together.
- If you only meant to rename something, keep its stored name: `msgspec.field(name="old")` or `tag="Old"`.
- If the bytes are meant to change, the change needs a new format version, code that still reads the old
  bytes, and a fixture. Then run `pytest tests/releases/test_schema.py --rewrite` and review the diff.
- If the entry is new and nothing that a release reads can contain it, `--rewrite` is enough."""


@pytest.fixture(scope="module")
def parsed_sources():
    with sources.held_in_memory():
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("parsed_sources")
def test_schema_matches_the_committed_description(rewrite):
    current = description.current()
    if rewrite:
        DESCRIPTION.write_text(description.dumps(current))
    if found := differences(description.loads(DESCRIPTION.read_text()), current):
        pytest.fail(
            "\n".join(["The stored or transmitted schema has changed.", *found, ADVICE]), pytrace=False
        )


@pytest.mark.slow
@pytest.mark.usefixtures("parsed_sources")
def test_no_tag_is_derived_from_a_class_name():
    assert discovery.derived_tags() == [], 'give each class a literal tag, such as tag="Keys"'


@pytest.mark.slow
@pytest.mark.usefixtures("parsed_sources")
def test_every_stored_word_is_a_constant():
    assert {value for _, kind, value in discovery.constants() if kind == "word"} == discovery.STORED_WORDS


def struct(name, *fields, **options):
    fields = [(each, int) if isinstance(each, str) else each for each in fields]
    return msgspec.defstruct(name, fields, module="example", **options)


def array(name, *fields, **options):
    return struct(name, *fields, array_like=True, **options)


def described(*types):
    entries = description.describe((f"example.decode{n}", each) for n, each in enumerate(types))
    return description.loads(description.dumps(entries))


def pinned(name, stored):
    return name, int, msgspec.field(name=stored, default=0)


class Pair(NamedTuple):
    term: int
    commit: int


class SwappedPair(NamedTuple):
    commit: int
    term: int


RENAMES = {
    "class": (struct("A", "x"), struct("B", "x")),
    "pinned field": (struct("A", pinned("x", "x")), struct("B", pinned("y", "x"))),
    "positional field": (array("A", "x", "y"), array("B", "x", "z")),
    "nested class": (list[array("A", ("x", array("B", "y")))], list[array("C", ("x", array("D", "y")))]),
    "union": (array("A", tag=1) | array("B", tag=2), array("Z", tag=1) | array("Y", tag=2)),
    "enum member": (enum.Enum("A", {"X": 1}), enum.Enum("B", {"Y": 1})),
}
CHANGES = {
    "field name": (struct("A", ("x", int, 0)), struct("A", ("y", int, 0))),
    "swapped pins": (
        struct("A", pinned("x", "x"), pinned("y", "y")),
        struct("A", pinned("y", "x"), pinned("x", "y")),
    ),
    "field type": (array("A", "x", ("y", dict[int, bytes])), array("B", "x", "y")),
    "nested type": (
        list[array("A", ("x", array("B", "y")))],
        list[array("A", ("x", array("B", ("y", str))))],
    ),
    "other nested class": (
        array("A", ("x", array("B", "n")), ("y", array("C", ("n", str)))),
        array("A", ("x", array("C", ("n", str))), ("y", array("B", "n"))),
    ),
    "default": (array("A", ("x", int, 0)), array("A", ("x", int, 1))),
    "added field": (array("A", "x"), array("A", "x", ("y", int, 0))),
    "order": (array("A", "x", "y"), array("B", "y", "x")),
    "order in a NamedTuple": (Pair, SwappedPair),
    "layout": (array("A", "x"), struct("A", "x")),
    "tag": (array("A", tag=True), array("B", tag=True)),
    "swapped tags": (array("A", tag=1) | array("B", tag=2), array("A", tag=2) | array("B", tag=1)),
    "enum value": (enum.Enum("A", {"X": 1}), enum.Enum("A", {"X": 2})),
    "plain tuple": (list[tuple[int, bytes]], list[tuple[bytes, int]]),
}


@pytest.mark.parametrize("case", RENAMES)
def test_python_rename_is_no_difference(case):
    assert differences(*map(described, RENAMES[case])) == []


@pytest.mark.parametrize("case", CHANGES)
def test_change_on_the_wire_is_a_difference(case):
    assert differences(*map(described, CHANGES[case]))


def test_new_struct_is_a_difference_even_with_a_known_shape():
    assert differences(described(array("A", "x")), described(array("A", "x"), array("B", "x")))


def test_kind_numbers_may_be_renamed_but_not_swapped():
    def kinds(module, **numbers):
        return [Entry(f"{module}.{name}", "number", str(value)) for name, value in numbers.items()]

    recorded = kinds("old", KIND_A=1, KIND_B=2)
    assert differences(recorded, kinds("new", KIND_A=1, KIND_C=2)) == []
    assert differences(recorded, kinds("new", KIND_A=2, KIND_B=1))
    assert differences(recorded, kinds("new", KIND_A=1, KIND_C=3))
