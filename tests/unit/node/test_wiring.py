"""Every object of a node is complete when its constructor returns.

The checks read the source: wiring code may not assign an attribute of another object, and no class may
declare an attribute that its own constructor does not set.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import comity

SOURCE = Path(comity.__file__).parent
NODE = sorted((SOURCE / "node").rglob("*.py"))
WIRING = ["node/assemble.py", "server/node.py"]
"""Modules in which every function is wiring."""
DRIVERS = ["server/driver.py", "server/host_loop.py", "simulator/runtime/process.py", "backup/salvage.py"]
"""Modules that build or run a host."""
CONSTRUCTORS = ("__init__", "__post_init__")


def foreign_assignments(tree: ast.AST) -> Iterator[str]:
    """Yield each assignment to an attribute of another object, or to an item of such an attribute."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "setattr":
            yield ast.unparse(node)
        elif isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
            target = node.value if isinstance(node, ast.Subscript) else node
            if isinstance(target, ast.Attribute) and ast.unparse(target.value) != "self":
                yield ast.unparse(node)


def constructors(tree: ast.AST) -> list[ast.FunctionDef]:
    return [
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name in CONSTRUCTORS
    ]


def unset_attributes(tree: ast.AST) -> Iterator[str]:
    """Yield each attribute that a class declares and that its constructor neither takes nor assigns."""
    for cls in ast.walk(tree):
        if not isinstance(cls, ast.ClassDef):
            continue
        inside = [node for constructor in constructors(cls) for node in ast.walk(constructor)]
        bare = [node.target for node in inside if isinstance(node, ast.AnnAssign) and node.value is None]
        assigned = {
            node.attr
            for node in inside
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node not in bare
        }
        declared = [target.attr for target in bare if isinstance(target, ast.Attribute)]
        # In a dataclass, struct or subclass, a bare annotation is a field or narrows an inherited type. In a
        # base class without a constructor, it declares what subclasses provide.
        plain = bool(inside) and not (cls.decorator_list or cls.bases)
        declared += [
            ast.unparse(node.target)
            for node in cls.body
            if isinstance(node, ast.AnnAssign)
            and (plain if node.value is None else "init=False" in ast.unparse(node.value))
        ]
        yield from (f"{cls.name}.{name}" for name in declared if name not in assigned)


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@pytest.mark.parametrize("module", WIRING)
def test_wiring_assigns_no_attribute_of_another_object(module: str) -> None:
    assert not list(foreign_assignments(parse(SOURCE / module)))


@pytest.mark.slow
def test_constructors_assign_no_attribute_of_another_object() -> None:
    found = [
        f"{path.relative_to(SOURCE)}: {target}"
        for path in [*NODE, *(SOURCE / module for module in DRIVERS)]
        for constructor in constructors(parse(path))
        for target in foreign_assignments(constructor)
    ]
    assert not found


@pytest.mark.parametrize("module", DRIVERS)
def test_drivers_assign_no_attribute_of_the_host(module: str) -> None:
    assert not [target for target in foreign_assignments(parse(SOURCE / module)) if "host." in target]


@pytest.mark.slow
def test_no_class_leaves_an_attribute_for_others_to_fill() -> None:
    assert not [name for path in NODE for name in unset_attributes(parse(path))]


@pytest.mark.parametrize(
    "code", ["host.alarm.tell = f", "self.peers.handlers[1] = f", "self.a, b.c = f", "setattr(a, 'b', f)"]
)
def test_late_assignment_is_detected(code: str) -> None:
    assert len(list(foreign_assignments(ast.parse(code)))) == 1


@pytest.mark.parametrize(
    "code",
    [
        "@dataclass\nclass A:\n    peer: B = field(init=False)",
        "class A:\n    peer: B\n    def __init__(self): pass",
        "class A:\n    def __init__(self):\n        self.peer: B",
    ],
)
def test_unset_collaborator_is_detected(code: str) -> None:
    assert list(unset_attributes(ast.parse(code))) == ["A.peer"]
