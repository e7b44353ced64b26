"""The registry is complete, and nothing outside a type's package tests which type a value has."""

import ast
import dataclasses
import re
from pathlib import Path

import pytest
from tests.support.state_machines import Log, Replica

import comity
from comity.formats.versions import SUPPORTED
from comity.store.command import command, node_only
from comity.store.command_table import TABLE
from comity.store.types.data_type import DataType
from comity.store.types.registry import TYPE_BY_COMMAND, TYPE_BY_KIND, TYPE_BY_NAME, TYPES, type_of
from comity.store.values import value

SOURCE = Path(comity.__file__).parent
PACKAGES = {path.parent for path in SOURCE.glob("store/types/*/transfer.py")}
ABOUT_STORES = {SOURCE / "ops/transfer/stores.py", SOURCE / "ops/etcd_fronts.py"}
"""The tools' modules for etcd's stores, which have one type."""
EXEMPT = {
    *PACKAGES,
    *ABOUT_STORES,
    SOURCE / "store/values/value.py",  # Declares the kinds.
    SOURCE / "store/values/paged_string.py",  # Stores strings, below the context that the packages use.
    SOURCE / "store/crdt",  # Implements the types of gossip keyspaces, which reject all others.
    SOURCE / "changes/reader.py",  # A client, without the registry. Events carry only the values of strings.
    *(SOURCE / "simulator" / name for name in ("commands", "workloads")),  # Test inputs.
}
KIND_CONSTANTS = {name for name, found in vars(value).items() if isinstance(found, value.Kind)}
AMBIGUOUS_NAMES = {"string", "hash", "list", "set"}
"""Type names with other meanings, as of partitions or operations. They count beside the registry only."""
MODULE_COMMANDS = {each for name in TYPE_BY_COMMAND if b"." in name for each in (name, name.decode())}
MENTION = re.compile(
    "|".join([*KIND_CONSTANTS, r"kind\W+number", *(f"{name}['\"]" for name in TYPE_BY_NAME)])
)
"""Text without which code cannot test a type, and need not be parsed."""


def type_tests(code):
    """Yield the lines that name a `Kind`, or compare or look up something by the name of a type."""
    if not MENTION.search(code):
        return
    names = TYPE_BY_NAME.keys() - (set() if "comity.store.types" in code else AMBIGUOUS_NAMES)
    names |= {name.encode() for name in TYPE_BY_NAME} - {b"set"}
    for node in ast.walk(ast.parse(code)):
        operands = []
        if isinstance(node, ast.ImportFrom) and node.module == value.__name__:
            yield from (node.lineno for each in node.names if each.name in KIND_CONSTANTS)
        elif isinstance(node, ast.Attribute) and node.attr in KIND_CONSTANTS:
            yield from [node.lineno] * (ast.unparse(node.value) == "value")
        elif isinstance(node, ast.Compare):
            operands = [
                part for each in (node.left, *node.comparators) for part in getattr(each, "elts", [each])
            ]
            if not any(isinstance(each, ast.Constant) for each in operands):
                continue
            if ".group" in (left := ast.unparse(node.left)):
                continue
            if left.endswith("kind.number"):
                yield from (node.lineno for each in operands if isinstance(each, ast.Constant))
        elif isinstance(node, ast.Dict):
            operands = node.keys
        elif isinstance(node, ast.Subscript | ast.MatchValue):
            operands = [getattr(node, "slice", node.value)]
        for each in operands:
            if isinstance(each, ast.Constant) and each.value in names:
                yield each.lineno


@pytest.mark.slow
def test_no_code_outside_a_package_branches_on_a_type():
    found = [
        f"{path.relative_to(SOURCE)}:{line}"
        for path in SOURCE.rglob("*.py")
        if EXEMPT.isdisjoint((path, *path.parents))
        for line in type_tests(path.read_text(encoding="utf-8"))
    ]
    assert not found, "add a field to DataType, or a property to Kind"


def type_knowledge(code):
    """Yield the lines that list type names, or that name a command or a package of a module's type."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Set | ast.Tuple | ast.List):
            words = {each.value for each in node.elts if isinstance(each, ast.Constant)}
            is_found = len(words & {*TYPE_BY_NAME, *map(str.encode, TYPE_BY_NAME)}) > 1
        elif isinstance(node, ast.ImportFrom):
            is_found = re.match(r"comity\.store\.types\.(json|bloom_filters)", node.module or "")
        else:
            is_found = isinstance(node, ast.Constant) and node.value in MODULE_COMMANDS
        if is_found:
            yield node.lineno


@pytest.mark.slow
def test_operator_tools_take_what_they_know_about_a_type_from_the_registry():
    found = [
        f"{path.relative_to(SOURCE)}:{line}"
        for path in SOURCE.glob("ops/**/*.py")
        if path not in ABOUT_STORES
        for line in type_knowledge(path.read_text(encoding="utf-8"))
    ]
    assert not found, "add a field to Copying"


@pytest.mark.parametrize(
    "code",
    [
        "name == b'JSON.SET'",
        "PLAIN = frozenset({'hash', 'list'})",
        "from comity.store.types.json import paths",
    ],
)
def test_knowledge_of_a_type_is_found(code):
    assert list(type_knowledge(code))


@pytest.mark.parametrize(
    "code",
    [
        "from comity.store.values.value import HASH",
        "data.kind is value.STREAM",
        "data.kind.number == 3",
        "data.kind.name == b'list'",
        "name in ('zset', 'other')",
        "LENGTHS = {'stream': 'XLEN'}",
        "from comity.store.types.registry import TYPE_BY_NAME\nTYPE_BY_NAME['hash']",
    ],
)
def test_branch_on_a_type_is_found(code):
    assert list(type_tests(code))


def test_every_kind_and_package_is_registered():
    assert TYPE_BY_KIND.keys() == {None, *value.KINDS.values()}
    assert len(PACKAGES) == len(TYPES)
    for each in TYPES:
        assert {entry.group for entry in each.commands} == {group.name for group in each.groups}


def test_no_field_of_a_type_has_a_default():
    for field in dataclasses.fields(DataType):
        assert field.default is field.default_factory is dataclasses.MISSING


def test_unregistered_kind_is_an_error():
    unknown = value.new_value(value.SORTED_SET._replace(number=99), Replica(Log()).machine.context.rows)
    with pytest.raises(KeyError):
        type_of(unknown)


def test_logged_command_must_name_its_first_format():
    with pytest.raises(TypeError, match="min_format"):
        command("NEW key", 2, "write", node_only, "hash", "7.0.0", "Do something")


def test_logged_command_that_no_release_has_needs_the_newest_format():
    baselines = Path(__file__).parents[3].glob("releases/surface/baselines/*.json")
    released = "".join(path.read_text(encoding="utf-8") for path in baselines)
    for entry in TABLE.values():
        if (
            entry.flags.isdisjoint({"connection", "internal"})
            and f'"RESP command: {entry.title}"' not in released
        ):
            assert entry.min_format == SUPPORTED.newest, entry.title
