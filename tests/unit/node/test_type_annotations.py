"""No annotation in `comity.node` uses `Any`, so mypy checks every use of a core, a store or a protocol."""

import ast
from pathlib import Path

import pytest

import comity

PACKAGE = Path(comity.__file__).parent
ALLOWED = {
    # JSON documents, and options as the catalogue stores them.
    "dict[str, Any]",
    # Tables whose values have a different type for each key: message decoders and backup request handlers.
    "msgspec.msgpack.Decoder[Any]",
    "dict[type, Callable[[Connection, Any], object]]",
}


def untyped_lines(source):
    """Return the lines that use `Any` outside the allowed forms."""
    if "Any" not in source:
        return []
    found, pending = [], [ast.parse(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Subscript) and ast.unparse(node) in ALLOWED:
            continue
        if isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) in ("Any", "typing.Any"):
            found.append(node.lineno)
        pending.extend(ast.iter_child_nodes(node))
    return sorted(found)


@pytest.mark.slow
def test_node_has_no_any_outside_json_documents():
    paths = [*sorted((PACKAGE / "node").rglob("*.py")), PACKAGE / "store/leaderless/semantics.py"]
    assert len(paths) > 100
    found = [
        f"{path.relative_to(PACKAGE)}:{line}" for path in paths for line in untyped_lines(path.read_text())
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "core: Any = None",
        "def build(protocol: typing.Any) -> None: ...",
        "def call(done: Callable[[Any], None]) -> None: ...",
        "def status() -> dict[int, Any]: ...",
        "Handler = Callable[[int], Any]",
    ],
)
def test_check_finds_any_in_each_position(source):
    assert untyped_lines(source) == [1]
