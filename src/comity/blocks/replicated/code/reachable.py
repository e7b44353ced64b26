"""Digests the code and the constants that a method can reach.

Types are unknown before a call runs, so `x.total` counts as `total` of the replicated class, of each record,
and of each class and module that the method reaches. That errs towards "changed", which only costs time.
Installed libraries count by name, and objects that change as a program runs count by type.
"""

from __future__ import annotations

import datetime
import enum
import hashlib
import operator
import os
import re
import sys
import sysconfig
import types
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import Struct

from comity.blocks.replicated import inspection
from comity.blocks.replicated.inspection import MISSING, lookup, of_class

DIGEST_BYTES = 8
MAX_NODES = 1000
"""How many functions, classes and attributes count for a method, nearest first. Names can lead anywhere."""
MAX_VALUES = 16_384
"""How much of a constant counts. The items of a container share its allowance equally."""
MAX_PROBED_VALUES = 256
"""How much of any other container is searched for callables."""

_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + os.sep
_PRINTABLE = frozenset(
    map(id, (type(None), bool, float, complex, str, bytes, Decimal, UUID, ZoneInfo, PosixPath, PurePosixPath))
) | frozenset(map(id, (datetime.date, datetime.timedelta, datetime.timezone)))
_PARTS: dict[int, Callable[[Any], tuple[Any, ...]]] = {
    id(range): lambda x: (x.start, x.stop, x.step),
    id(slice): lambda x: (x.start, x.stop, x.step),
    id(Fraction): lambda x: x.as_integer_ratio(),
    id(datetime.time): lambda x: (x.hour, x.minute, x.second, x.microsecond, x.fold, x.tzinfo),
    id(datetime.datetime): lambda x: (x.date(), x.timetz()),
    id(re.Pattern): lambda x: (x.pattern, x.flags),
    id(types.BuiltinFunctionType): lambda x: (x.__name__, x.__self__),
    id(types.MethodDescriptorType): lambda x: (x.__name__,),
    id(types.WrapperDescriptorType): lambda x: (x.__name__,),
    id(operator.itemgetter): lambda x: x.__reduce__(),
    id(operator.attrgetter): lambda x: x.__reduce__(),
    id(operator.methodcaller): lambda x: x.__reduce__(),
    id(types.MemberDescriptorType): lambda _: (),
    id(types.UnionType): lambda x: x.__args__,
}
"""The `id` of a type -> what identifies a value of it."""
_LABELS = frozenset(
    {"__doc__", "__file__", "__name__", "__qualname__", "__module__", "__firstlineno__", "__dict__"}
    | {"__annotations__", "__annotate__", "__annotate_func__", "__static_attributes__", "__slotnames__"}
)
"""Names whose values say where code is or what it is for, rather than what it does."""
_CONSTRUCTORS = frozenset({"__init__", "__new__", "__init_subclass__"})

Scope = dict[str, Any]


@dataclass
class _Node:
    """A function, a class, a module or an attribute, without the code that it refers to."""

    text: str = ""
    targets: list[Any] = field(default_factory=list)
    """The functions, classes and modules that it refers to, in order."""
    names: Sequence[str] = ()
    """The attributes that it uses."""
    scopes: Sequence[Any] = ()
    """The classes and modules in which it lets other code find attributes."""


class Program:
    """The code of a class and its records at one moment."""

    def __init__(self, root: type, records: Sequence[type]) -> None:
        self._root = root
        self._package = inspection.module_name(root).partition(".")[0]
        self._known = {id(each) for each in (root, *records)}
        self._nodes: dict[tuple[int, str], tuple[object, _Node]] = {}
        """An object's `id` and one of its attributes or "" -> the object, to keep it alive, and the node."""
        self._assigned: set[tuple[int, str]] = set()
        """The variables that the code assigns, each with the `id` of its scope or cell."""
        self._counted: set[tuple[int, str]] = set()
        """The variables whose values are in a node."""
        classes = list({id(base): base for each in (root, *records) for base in self._bases(each)}.values())
        operators = [each for kind in classes for each in self._operators(kind)]
        self._implicit = _Node(targets=[*operators, *self._factories()])
        self._classes = _Node(scopes=classes)

    def digests(self, names: Sequence[str]) -> dict[str, bytes]:
        """Return the digest of each of these methods of the class."""
        found = {name: self._digest(name) for name in names}
        if self._assigned & self._counted:  # They were read before they were known to be variables.
            self._nodes.clear()
            found = {name: self._digest(name) for name in names}
        return found

    def _digest(self, method: str) -> bytes:
        queue = [self._leaf(method, lookup(self._root, method)), self._classes]
        last = [self._implicit]
        numbers: dict[int, int] = {}
        names: dict[str, None] = {}
        scopes: list[tuple[Any, Scope]] = []
        digest = hashlib.sha256()
        for node in queue:  # It grows.
            digest.update(ascii(node.text).encode())
            if len(queue) > MAX_NODES:
                continue
            for target in node.targets:
                if id(target) not in numbers:
                    numbers[id(target)] = len(numbers)
                    queue.append(self._node(target))
            digest.update(ascii([numbers[id(each)] for each in node.targets]).encode())
            if new_names := {name: None for name in node.names if name not in names}:
                queue += self._attributes(scopes, new_names)
                names |= new_names
            new_scopes = [(each, _scope(each)) for each in node.scopes]
            queue += self._attributes(new_scopes, names)
            scopes += new_scopes
            if last and node is queue[-1]:
                queue.append(last.pop())
        return digest.digest()[:DIGEST_BYTES]

    def _attributes(self, scopes: list[tuple[Any, Scope]], names: dict[str, None]) -> Iterable[_Node]:
        for owner, scope in scopes:
            found = {name for name in names if name in scope}
            if "*" in names:
                found.update(name for name in scope.copy() if type(name) is str and name[:2] != "__")
            for name in sorted(found - _LABELS):
                yield self._node(owner, name)

    def _node(self, owner: Any, name: str = "") -> _Node:
        if (id(owner), name) not in self._nodes:
            if name:
                scope = _scope(owner)
                node = self._leaf(name, self._read(scope, name, scope.get(name, MISSING)))
            elif type(owner) is types.FunctionType:
                node = self._function(owner)
            elif issubclass(type(owner), type):
                node = self._class(owner)
            else:
                is_own = self._is_own(_scope(owner))
                node = _Node(scopes=[owner]) if is_own else _Node(_string(_scope(owner), "__name__"))
            self._nodes[id(owner), name] = (owner, node)
        return self._nodes[id(owner), name][1]

    def _leaf(self, name: str, value: object) -> _Node:
        node = _Node()
        node.text = _variables([(name, value)], node.targets)
        return node

    def _read(self, holder: object, name: str, value: object) -> object:
        """Return the value of a variable, or only whether it exists if the code assigns it."""
        if (id(holder), name) in self._assigned:
            return value is not MISSING
        self._counted.add((id(holder), name))
        return value

    def _function(self, function: types.FunctionType) -> _Node:
        code, scope = function.__code__, function.__globals__
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        cells.pop("__class__", None)  # It serves `super()`, whose attributes are found by name.
        variables = list(inspection.namespace(function).copy().items())
        summary = inspection.bytecode(code)
        self._assigned.update((id(scope), name) for name in summary.assigned)
        self._assigned.update((id(cells[name]), name) for name in summary.assigned_cells if name in cells)
        variables += [(name, self._read(cell, name, _cell_value(cell))) for name, cell in cells.items()]
        if self._is_own(scope):
            node = _Node(summary.digest, names=summary.attributes)
            for name in dict.fromkeys(summary.globals):
                variables.append((name, self._read(scope, name, scope.get(name, MISSING))))
            variables += [("DEFAULTS", function.__defaults__), ("DEFAULTS", function.__kwdefaults__)]
            modules = [each for level, name in summary.imports for each in _imported(scope, level, name)]
            node.targets += [each for each in modules if self._is_own(_scope(each))]
        else:
            node = _Node(f"{_string(scope, '__name__')}.{code.co_qualname}")
        node.text += _variables(variables, node.targets)
        return node

    def _class(self, kind: type) -> _Node:
        """Describe what a class does without being asked by name: construction, operators and callbacks."""
        own = self._bases(kind)
        others = [base for base in of_class(kind, "__mro__") if id(base) not in map(id, own)]
        node = _Node(",".join(map(_label, others)), scopes=own)
        if not own:
            return node
        variables = [("metaclass", type(kind)), ("fields", lookup(kind, "__match_args__"))]
        variables.append(("bases", tuple(own[1:])))
        for name, value in _scope(kind).copy().items():
            is_hook = type(name) is str and (name[:2] == "__" or any(name in _scope(each) for each in others))
            if is_hook and (callable(value) or issubclass(type(value), classmethod | property)):
                variables.append((name, value))
        if issubclass(type(kind), enum.EnumType):
            members = _scope(kind).copy().values()
            variables += [("MEMBERS", each) for each in members if _is_member_table(each, kind)]
        elif issubclass(kind, Struct):
            defaults = type.__getattribute__(kind, "__struct_defaults__")
            variables += [("DEFAULTS", inspection.attributes(each).get("factory", each)) for each in defaults]
        node.text += _variables(variables, node.targets)
        return node

    def _operators(self, kind: type) -> Iterable[object]:
        """Yield the handwritten special methods, which any method can run on a value in the state."""
        for name, value in _scope(kind).copy().items():
            if type(value) is types.FunctionType and type(name) is str and name[:2] == "__":
                inner = inspection.namespace(value).get("__wrapped__")
                inner = inner if type(inner) is types.FunctionType else value
                is_generated = inner.__code__.co_qualname.startswith("__create_fn__")  # By `dataclass`.
                if (
                    name not in _CONSTRUCTORS | _LABELS
                    and not is_generated
                    and self._is_own(inner.__globals__)
                ):
                    yield value

    def _factories(self) -> Iterable[object]:
        """Yield the records that the constructor may give to a `defaultdict`, which creates them unnamed."""
        for base in self._bases(self._root):
            if type(constructor := _scope(base).get("__init__")) is types.FunctionType:
                summary = inspection.bytecode(constructor.__code__)
                if "defaultdict" in summary.globals + summary.attributes:
                    used = map(constructor.__globals__.get, summary.globals)
                    yield from (each for each in used if id(each) in self._known)

    def _bases(self, kind: type) -> list[type]:
        """Return those of a class and its bases that are part of the program."""
        found = []
        for base in of_class(kind, "__mro__"):
            name = inspection.module_name(base)
            if id(base) in self._known or self._is_own(_scope(sys.modules.get(name)) or {"__name__": name}):
                found.append(base)
        return found

    def _is_own(self, scope: Scope) -> bool:
        """Return whether a module is part of the program, rather than of Python or of a library."""
        package, path = _string(scope, "__name__").partition(".")[0], _string(scope, "__file__")
        if package in sys.stdlib_module_names and (not path or path.startswith(_STANDARD_LIBRARY)):
            return False
        is_library = package == "comity" or "site-packages" in path or "dist-packages" in path
        return package == self._package or not is_library


def _variables(variables: Iterable[tuple[str, object]], targets: list[Any], limit: int = MAX_VALUES) -> str:
    """Describe named values, and add the code that they refer to to `targets`."""
    texts = [
        (name, _text(value, targets, limit, is_constant=name.isupper()))
        for name, value in variables
        if type(name) is str and name not in _LABELS
    ]
    return hashlib.sha256(ascii(texts).encode()).hexdigest()


def _text(value: Any, targets: list[Any], limit: int, *, is_constant: bool) -> str:
    kind = type(value)
    if id(kind) in _PRINTABLE:
        return repr(value)
    if kind is int:
        return hex(value)
    if value is MISSING:
        return "missing"
    if issubclass(kind, (types.FunctionType, type, types.ModuleType)):
        targets.append(value)
        return "code"
    targets.append(kind)
    if not limit:
        return "object"
    parts = _PARTS[id(kind)](value) if id(kind) in _PARTS else value
    found = inspection.contents(parts, limit)
    if found is None:
        return _instance(value, targets, limit, is_constant=is_constant)
    is_immutable = issubclass(type(parts), (tuple, frozenset, types.MappingProxyType))
    if not (is_constant or is_immutable or _holds_callables(value, MAX_PROBED_VALUES)):
        return "container"
    length, items = found
    share = limit // max(len(items), 2)
    if issubclass(kind, (set, frozenset)):
        items.sort(key=lambda each: _sort_key(each, share))
    return f"{length}[{','.join([_text(each, targets, share, is_constant=is_constant) for each in items])}]"


def _instance(value: Any, targets: list[Any], limit: int, *, is_constant: bool) -> str:
    kind = type(value)
    if issubclass(kind, enum.Enum):
        found = inspection.namespace(value)
        return _text((found.get("_name_"), found.get("_value_")), targets, limit, is_constant=True)
    base: Any
    for base in (str, bytes, float, int):
        if issubclass(kind, base):
            return _text(base.__getnewargs__(value), targets, limit, is_constant=True)
    is_wrapper = callable(value) or lookup(kind, "__get__") is not MISSING
    if not (is_wrapper or _is_frozen(kind)):
        return "object"
    attributes = sorted(inspection.attributes(value).items())
    if is_wrapper and inspection.module_name(kind) == "functools":
        is_constant = True  # The arguments of a `partial`.
        attributes = [(name, each) for name, each in attributes if name[:1] != "_" or name == "__wrapped__"]
    named = [
        (name.upper() if is_constant else name, each) for name, each in attributes if name not in _LABELS
    ]
    return _variables(named, targets, limit // max(len(named), 2))


def _holds_callables(value: object, limit: int) -> bool:
    _, items = inspection.contents(value, limit) or (0, [])
    return any(callable(each) or _holds_callables(each, limit // max(len(items), 2)) for each in items)


def _is_frozen(kind: type) -> bool:
    if issubclass(kind, Struct):
        return bool(type.__getattribute__(kind, "__struct_config__").frozen)
    return inspection.attributes(lookup(kind, "__dataclass_params__")).get("frozen") is True


def _is_member_table(value: object, kind: type) -> bool:
    """Return whether this is an enum's table of names. Its table of values grows as flags are combined."""
    _, items = inspection.contents(value, 2) or (0, [])
    return len(items) == 2 and type(items[0]) is str and type(items[1]) is kind


def _sort_key(value: object, limit: int) -> list[str]:
    targets: list[Any] = []
    return [_text(value, targets, limit, is_constant=True), *map(_label, targets)]


def _label(code: Any) -> str:
    if issubclass(type(code), type):
        return f"{inspection.module_name(code)}.{of_class(code, '__qualname__')}"
    if type(code) is types.FunctionType:
        return code.__qualname__ + inspection.bytecode(code.__code__).digest
    return _string(_scope(code), "__name__")


def _scope(owner: Any) -> Scope:
    return of_class(owner, "__dict__") if issubclass(type(owner), type) else inspection.namespace(owner)


def _string(scope: Scope, name: str) -> str:
    return value if type(value := scope.get(name)) is str else ""


def _cell_value(cell: types.CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def _imported(scope: Scope, level: int, name: str) -> list[object]:
    """Return the loaded modules that an `import` inside a function can give."""
    if level:
        name = f"{_string(scope, '__package__').rsplit('.', level - 1)[0]}.{name}".rstrip(".")
    return [each for each in map(sys.modules.get, (name, name.partition(".")[0])) if each is not None]
