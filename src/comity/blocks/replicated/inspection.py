"""Reads classes, objects and bytecode without running any of their code.

Even `isinstance`, `vars` and hashing a class can call the user's hooks. Dictionaries are copied before they
are read, because another thread may be changing them.
"""

import dis
import functools
import gc
import hashlib
import inspect
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice, pairwise
from types import (
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
)
from typing import Any

MISSING = object()
NO_ARGUMENTS = "()"

_CALL_FLAGS = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS | inspect.CO_GENERATOR | inspect.CO_COROUTINE
_LOOKUPS = frozenset({"getattr", "hasattr", "setattr", "attrgetter", "methodcaller", "__getattribute__"})
_AFTER_LITERAL = frozenset({"CALL", "LOAD_CONST", "LOAD_SMALL_INT", "BUILD_LIST", "BUILD_MAP"})


def of_class(kind: type, name: str) -> Any:
    """Return an attribute that every class has, such as `__mro__`."""
    return vars(type)[name].__get__(kind)


def module_name(kind: type) -> str:
    """Return the name of the module that defines a class, or an empty string."""
    with suppress(AttributeError):
        if type(name := of_class(kind, "__module__")) is str:
            return name
    return ""


def lookup(kind: type, name: str) -> Any:
    """Return the first definition of a name in a class and its bases, or `MISSING`."""
    for base in of_class(kind, "__mro__"):
        if (found := of_class(base, "__dict__").get(name, MISSING)) is not MISSING:
            return found
    return MISSING


def namespace(value: object) -> dict[str, Any]:
    """Return the `__dict__` of an instance or a module, not a copy."""
    getter = lookup(type(value), "__dict__")
    if type(getter) is GetSetDescriptorType or type(getter) is MemberDescriptorType:
        with suppress(AttributeError, TypeError):
            if type(found := getter.__get__(value)) is dict:
                return found
    return {}


def attributes(value: object) -> dict[str, Any]:
    """Return the slots and the other attributes of an instance."""
    found = namespace(value).copy()
    for base in of_class(type(value), "__mro__")[:-1]:
        for name, slot in of_class(base, "__dict__").copy().items():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError, TypeError):
                    found[name] = slot.__get__(value)
    return {name: each for name, each in found.items() if type(name) is str}


def cell_values(function: FunctionType) -> dict[str, object]:
    """Return the variables that a function takes from the functions around it."""
    return dict(zip(function.__code__.co_freevars, map(cell_value, function.__closure__ or ()), strict=True))


def cell_value(cell: CellType) -> object:
    """Return the value of such a variable, or `MISSING`."""
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def contents(value: Any, limit: int) -> tuple[int, list[Any]] | None:
    """Return the length and the first items of a built-in container, or None for any other value.

    Keys alternate with their values. A set has no first items, so it gives all or none.
    """
    if type(value) is MappingProxyType:
        (value,) = gc.get_referents(value)  # It might forward to a mapping of the user's.
    base: Any
    for base in (tuple, list, dict, set, frozenset, deque, bytearray):
        if issubclass(type(value), base):
            length = base.__len__(value)
            if base in (set, frozenset) and length > limit:
                return length, []
            while True:
                items = chain.from_iterable(dict.items(value)) if base is dict else base.__iter__(value)
                with suppress(RuntimeError):  # Another thread has changed it since the line above.
                    return length, list(islice(items, limit))
    return None


@dataclass
class Bytecode:
    """What a function and the functions inside it do, and the names that they use, in order."""

    digest: str = ""
    globals: list[str] = field(default_factory=list)
    attributes: list[str] = field(default_factory=list)
    """`*` stands for a name that is computed."""
    assigned: list[str] = field(default_factory=list)
    """Global variables."""
    assigned_cells: list[str] = field(default_factory=list)
    imports: list[tuple[int, str]] = field(default_factory=list)
    """The number of leading dots, and the module."""
    paths: list[list[str]] = field(default_factory=list)
    """Each variable that it reads, and the attributes that follow. A call may add `NO_ARGUMENTS`."""
    variables: set[str] = field(default_factory=set)
    """The local ones."""
    aliases: dict[str, list[str]] = field(default_factory=dict)
    """A variable that an `import` sets -> the module, and the name in it."""


@functools.lru_cache(maxsize=4096)
def bytecode(code: CodeType) -> Bytecode:
    """Summarize compiled code, apart from its name, its position and its docstring."""
    summary = Bytecode()
    summary.digest = hashlib.sha256(_listing(code, summary).encode()).hexdigest()
    return summary


def _listing(code: CodeType, summary: Bytecode) -> str:
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    parts: list[object] = [parameters, code.co_argcount, code.co_posonlyargcount, code.co_flags & _CALL_FLAGS]
    parts += [code.co_names, code.co_exceptiontable]
    # `dis` prints each constant, which fails for a huge integer.
    printable = tuple(each if type(each) is str else None for each in code.co_consts)
    steps = list(dis.get_instructions(code.replace(co_consts=printable)))
    steps = [step for step in steps if step.opname != "EXTENDED_ARG"]
    operands: list[Any] = [code.co_consts[s.arg or 0] if s.opcode in dis.hasconst else s.arg for s in steps]
    for index, step in enumerate(steps):
        parts += [step.opcode, _constant(operands[index], summary)]
        if step.opname in {"STORE_GLOBAL", "DELETE_GLOBAL"}:
            summary.assigned.append(step.argval)
        elif step.opname == "STORE_DEREF":
            summary.assigned_cells.append(step.argval)
        elif step.opname == "IMPORT_NAME":
            summary.imports.append((operands[index - 2], step.argval))
        elif step.opcode in dis.hasname:
            is_global = step.opname in {"LOAD_GLOBAL", "LOAD_NAME"}
            (summary.globals if is_global else summary.attributes).append(step.argval)
            if step.argval in _LOOKUPS:
                summary.attributes.append(_looked_up(steps[index + 1 : index + 4]))
    summary.variables.update(code.co_varnames, code.co_cellvars)
    _note_paths([step for step in steps if step.opname != "PUSH_NULL"], summary)
    return repr(parts)


def _note_paths(steps: list[dis.Instruction], summary: Bytecode) -> None:
    path: list[str] = []
    module = ""
    for before, step in pairwise(steps):
        names = step.argval if type(step.argval) is tuple else (step.argval,)  # Two instructions in one.
        if step.opname == "IMPORT_NAME":
            module = step.argval
        elif step.opname.startswith("STORE_") and before.opname == "IMPORT_NAME":
            summary.aliases[names[0]] = [module.partition(".")[0]]
        elif step.opname.startswith("STORE_") and before.opname == "IMPORT_FROM":
            summary.aliases[names[0]] = [module, before.argval]
        if step.opname in {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF"} or "LOAD_FAST" in step.opname:
            summary.paths.append(path := [names[-1]])
        elif step.opname == "LOAD_ATTR":
            path.append(step.argval)
        else:
            if step.opname == "CALL" and not step.arg:
                path.append(NO_ARGUMENTS)
            path = []


def _looked_up(arguments: list[dis.Instruction]) -> str:
    """Return the name in a call such as `getattr(self, "note", None)`, or `*` for any other form."""
    match arguments:
        case [owner, name, following] if owner.opname.startswith("LOAD_FAST"):
            if name.opname == "LOAD_CONST" and following.opname in _AFTER_LITERAL:
                return str(name.argval)
    return "*"


def _constant(value: object, summary: Bytecode) -> str:
    if type(value) is int:
        return hex(value)
    if type(value) is CodeType:
        return hashlib.sha256(_listing(value, summary).encode()).hexdigest()
    if type(value) is tuple:
        return f"({','.join(_constant(each, summary) for each in value)})"
    if type(value) is frozenset:
        return f"{{{','.join(sorted(_constant(each, summary) for each in value))}}}"
    return repr(value)
