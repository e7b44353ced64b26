"""Digests the code and the constants that a method can reach.

Types are unknown before a call runs, so `x.total` counts as `total` of the replicated class, of each record,
and of each class and module that the method reaches. That errs towards "changed", which only costs time.
Installed libraries count by name, and objects that change as a program runs count by type.
"""

import datetime
import enum
import hashlib
import operator
import os
import re
import sys
import sysconfig
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import Struct

from comity.blocks.replicated import inspection
from comity.blocks.replicated.code import chance
from comity.blocks.replicated.inspection import MISSING, lookup, of_class
from comity.blocks.replicated.values.classes import is_model
from comity.blocks.replicated.values.constructors import declarations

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
_REBUILDING = frozenset({"replace", "__replace__", "type", "__class__"})
"""Names by which code can construct a record without naming its class."""
_OF_TUPLES = ("__new__", "__repr__", "__replace__")
"""What a named tuple derives from its fields. A handwritten `__repr__` counts as an operator."""
_ALL_FIELDS = frozenset({"asdict", "astuple", "_asdict", "fields", "_fields", "vars", "__dict__", "repr"})
"""Names by which code sees a field that it does not mention."""

Scope = dict[str, Any]


class Outline(NamedTuple):
    """Stands for the code that Python generates from the fields of a record."""

    names: tuple[str, ...]
    rest: tuple[object, ...]
    """What that code depends on, apart from the fields with a constant default."""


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
    values: list[Any] = field(default_factory=list)
    """Everything that it refers to, apart from numbers and texts. They do not count for a digest."""
    function: types.FunctionType | None = None
    """Itself, if it is a function of the program."""


class Program:
    """The code of a class and its records at one moment. `outlines` are by the `id` of a record."""

    def __init__(
        self, root: type, records: Sequence[type], outlines: Mapping[int, Outline] | None = None
    ) -> None:
        self._root = root
        self._outlines = outlines or {}
        self._package = inspection.module_name(root).partition(".")[0]
        if outlines is not None:  # Listing a library's class in `types` changes no method.
            records = [each for each in records if self._is_own_class(each)]
        self._known = {id(each) for each in (root, *records)}
        self._nodes: dict[tuple[int, str], tuple[object, _Node]] = {}
        """An object's `id` and one of its attributes or "" -> the object, to keep it alive, and the node."""
        self._assigned: set[tuple[int, str]] = set()
        """The variables that the code assigns, each with the `id` of its scope or cell."""
        self._counted: set[tuple[int, str]] = set()
        """The variables whose values are in a node."""
        self._records = records
        self._assume_instances(records)

    def _assume_instances(self, records: Sequence[type], unused: str = "") -> None:
        """Let every method reach the attributes of these records, and their operators but `unused`."""
        bases = (base for each in (self._root, *records) for base in self._bases(each))
        classes = list({id(base): base for base in bases}.values())
        operators = [each for kind in classes for each in self._operators(kind) if each.__name__ != unused]
        self._implicit = _Node(targets=[*operators, *self._factories()])
        self._classes = _Node(scopes=classes)

    def digests(self, names: Sequence[str]) -> dict[str, bytes]:
        """Return the digest of each of these methods of the class."""
        found = {name: self._walk(name)[0] for name in names}
        if self._assigned & self._counted:  # They were read before they were known to be variables.
            self._nodes.clear()
            found = {name: self._walk(name)[0] for name in names}
        return found

    def source_of_chance(self, method: str, given: Iterable[type]) -> str:
        """Return the name of a clock or a source of randomness that a method can reach, or "".

        Of the records, it can meet only those that were `given` to the object, and those that a method names.
        """
        if not self._source_in(self._walk(method)[1]):
            return ""
        met, count = set(map(id, given)), -1
        names = {name for base in self._bases(self._root) for name in _scope(base) if type(name) is str}
        while count != len(met):
            count, records = len(met), [each for each in self._records if id(each) in met]
            self._assume_instances(records, "__post_init__")
            nodes = [node for name in names - _CONSTRUCTORS for node in self._walk(name)[1]]
            met |= self._known.intersection(id(each) for node in nodes for each in node.targets)
        if any(
            not _REBUILDING.isdisjoint(node.globals + node.attributes) for node in self._summaries(method)
        ):
            self._assume_instances(records)
        return self._source_in(self._walk(method)[1])

    def _summaries(self, method: str) -> list[inspection.Bytecode]:
        return [
            inspection.bytecode(node.function.__code__) for node in self._walk(method)[1] if node.function
        ]

    def _source_in(self, nodes: list[_Node]) -> str:
        values = [value for node in nodes for value in node.values]
        models = [each for each in values if id(each) in self._known and is_model(each)]
        values += [factory for each in models for _, _, factory in declarations(each)]
        functions: list[Any] = [node.function for node in nodes if node.function]
        return chance.find(functions, values)

    def _walk(self, method: str) -> tuple[bytes, list[_Node]]:
        """Return the digest of a method, and what it reaches."""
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
        return digest.digest()[:DIGEST_BYTES], queue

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
        node.text = _variables([(name, value)], node)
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
        variables += [
            (name, self._read(cell, name, inspection.cell_value(cell))) for name, cell in cells.items()
        ]
        if self._is_own(scope):
            node = _Node(summary.digest, names=summary.attributes, function=function)
            if self._outlines and not _ALL_FIELDS.isdisjoint(summary.globals + summary.attributes):
                node.text += ascii([each.names for each in self._outlines.values()])
            for name in dict.fromkeys(summary.globals):
                variables.append((name, self._read(scope, name, scope.get(name, MISSING))))
            variables += [("DEFAULTS", function.__defaults__), ("DEFAULTS", function.__kwdefaults__)]
            modules = [each for level, name in summary.imports for each in _imported(scope, level, name)]
            node.targets += [each for each in modules if self._is_own(_scope(each))]
        else:
            node = _Node(f"{_string(scope, '__name__')}.{code.co_qualname}")
        node.text += _variables(variables, node)
        return node

    def _class(self, kind: type) -> _Node:
        """Describe what a class does without being asked by name: construction, operators and callbacks."""
        own = self._bases(kind)
        others = [base for base in of_class(kind, "__mro__") if id(base) not in map(id, own)]
        node = _Node(",".join(map(_label, others)), scopes=own)
        if not own:
            return node
        outline = self._outlines.get(id(kind))
        fields = outline.rest if outline else lookup(kind, "__match_args__")
        variables = [("metaclass", type(kind)), ("fields", fields), ("bases", tuple(own[1:]))]
        for name, value in _scope(kind).copy().items():
            is_hook = type(name) is str and (name[:2] == "__" or any(name in _scope(each) for each in others))
            if outline and (_is_generated(value) or (name in _OF_TUPLES and "_fields" in _scope(kind))):
                continue
            if is_hook and (callable(value) or issubclass(type(value), classmethod | property)):
                variables.append((name, value))
        if issubclass(type(kind), enum.EnumType):
            members = _scope(kind).copy().values()
            variables += [("MEMBERS", each) for each in members if _is_member_table(each, kind)]
        elif issubclass(kind, Struct) and not outline:
            defaults = type.__getattribute__(kind, "__struct_defaults__")
            variables += [("DEFAULTS", inspection.attributes(each).get("factory", each)) for each in defaults]
        node.text += _variables(variables, node)
        return node

    def _operators(self, kind: type) -> Iterable[types.FunctionType]:
        """Yield the handwritten special methods, which any method can run on a value in the state."""
        for name, value in _scope(kind).copy().items():
            if type(value) is types.FunctionType and type(name) is str and name[:2] == "__":
                is_handwritten = not _is_generated(value) and self._is_own(_unwrapped(value).__globals__)
                if is_handwritten and name not in _CONSTRUCTORS | _LABELS:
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
        return [
            each for each in of_class(kind, "__mro__") if id(each) in self._known or self._is_own_class(each)
        ]

    def _is_own_class(self, kind: type) -> bool:
        name = inspection.module_name(kind)
        return self._is_own(_scope(sys.modules.get(name)) or {"__name__": name})

    def _is_own(self, scope: Scope) -> bool:
        """Return whether a module is part of the program, rather than of Python or of a library."""
        package, path = _string(scope, "__name__").partition(".")[0], _string(scope, "__file__")
        if package in sys.stdlib_module_names and (not path or path.startswith(_STANDARD_LIBRARY)):
            return False
        is_library = package == "comity" or "site-packages" in path or "dist-packages" in path
        return package == self._package or not is_library


def _unwrapped(function: types.FunctionType) -> types.FunctionType:
    inner = inspection.namespace(function).get("__wrapped__")
    return inner if type(inner) is types.FunctionType else function


def _is_generated(value: object) -> bool:
    """Return whether `dataclass` has written a method."""
    if type(value) is not types.FunctionType:
        return False
    return _unwrapped(value).__code__.co_qualname.startswith("__create_fn__")


def _variables(variables: Iterable[tuple[str, object]], node: _Node, limit: int = MAX_VALUES) -> str:
    """Describe named values, and add what they refer to to `node`."""
    texts = [
        (name, _text(value, node, limit, is_constant=name.isupper()))
        for name, value in variables
        if type(name) is str and name not in _LABELS
    ]
    return hashlib.sha256(ascii(texts).encode()).hexdigest()


def _text(value: Any, node: _Node, limit: int, *, is_constant: bool) -> str:
    kind = type(value)
    if id(kind) in _PRINTABLE:
        return repr(value)
    if kind is int:
        return hex(value)
    if value is MISSING:
        return "missing"
    node.values.append(value)
    if issubclass(kind, (types.FunctionType, type, types.ModuleType)):
        node.targets.append(value)
        return "code"
    node.targets.append(kind)
    if not limit:
        return "object"
    parts = _PARTS[id(kind)](value) if id(kind) in _PARTS else value
    found = inspection.contents(parts, limit)
    if found is None:
        return _instance(value, node, limit, is_constant=is_constant)
    is_immutable = issubclass(type(parts), (tuple, frozenset, types.MappingProxyType))
    if not (is_constant or is_immutable or _holds_callables(value, MAX_PROBED_VALUES)):
        return "container"
    length, items = found
    share = limit // max(len(items), 2)
    if issubclass(kind, (set, frozenset)):
        items.sort(key=lambda each: _sort_key(each, share))
    return f"{length}[{','.join([_text(each, node, share, is_constant=is_constant) for each in items])}]"


def _instance(value: Any, node: _Node, limit: int, *, is_constant: bool) -> str:
    kind = type(value)
    if issubclass(kind, enum.Enum):
        found = inspection.namespace(value)
        return _text((found.get("_name_"), found.get("_value_")), node, limit, is_constant=True)
    base: Any
    for base in (str, bytes, float, int):
        if issubclass(kind, base):
            return _text(base.__getnewargs__(value), node, limit, is_constant=True)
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
    return _variables(named, node, limit // max(len(named), 2))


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
    node = _Node()
    return [_text(value, node, limit, is_constant=True), *map(_label, node.targets)]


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


def _imported(scope: Scope, level: int, name: str) -> list[object]:
    """Return the loaded modules that an `import` inside a function can give."""
    if level:
        name = f"{_string(scope, '__package__').rsplit('.', level - 1)[0]}.{name}".rstrip(".")
    return [each for each in map(sys.modules.get, (name, name.partition(".")[0])) if each is not None]
