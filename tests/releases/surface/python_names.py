"""Public Python names: their signatures, the members of classes, and the bases of exceptions."""

import builtins
import contextlib
import enum
import importlib
import inspect
import re

from tests.releases.sources import CHECKOUT
from tests.releases.surface import signatures

_MISSING = object()
_IMPORT = re.compile(r"^[ \t>]*from (comity[\w.]*) import (\([^)]*\)|[^\n#]*)", re.MULTILINE)
_PLAIN_IMPORT = re.compile(r"^[ \t>]*import (comity[\w.]*)", re.MULTILINE)
_SPECIAL_METHODS = {
    f"__{name}__"
    for name in ("enter", "exit", "aenter", "aexit", "iter", "len", "getitem", "contains", "call")
}
PAGE = CHECKOUT / "docs" / "reference" / "public-interfaces.md"


def find(path):
    """The object at `module:name`, or at `module:submodule.name`. Raises ImportError or AttributeError."""
    module, _, names = path.partition(":")
    first, *others = names.split(".")
    found = getattr(importlib.import_module(module), first, _MISSING)
    if found is _MISSING:
        found = importlib.import_module(f"{module}.{first}")
    for name in others:
        found = getattr(found, name)
    return found


def exists(path):
    try:
        find(path)
    except ImportError, AttributeError:
        return False
    return True


def used_in(text):
    """`module:name` of what a text imports, and of what it uses of an imported module."""
    modules = {name: name for name in _PLAIN_IMPORT.findall(text)}
    for module, names in _IMPORT.findall(text):
        for words in filter(None, map(str.split, names.strip("()").split(","))):
            path = f"{module}:{words[0]}"
            if exists(path) and hasattr(find(path), "__path__"):
                modules[words[-1]] = find(path).__name__
                continue
            yield path
            if exists(path) and inspect.ismodule(find(path)):
                yield from filter(exists, (f"{path}.{each}" for each in _attributes(words[-1], text)))
    for name, module in modules.items():
        paths = filter(exists, (f"{module}:{each}" for each in _attributes(name, text)))
        yield from (path for path in paths if not inspect.ismodule(find(path)))


def _attributes(name, text):
    return re.findall(rf"(?<![\w.]){re.escape(name)}\.(\w+)", text)


def taught():
    """`module:name` -> a file that uses it, for the manual, the examples and the skeletons."""
    files = [CHECKOUT / "README.md", *CHECKOUT.glob("src/**/skeletons/*")]
    files += [*(CHECKOUT / "docs").rglob("*"), *(CHECKOUT / "examples").rglob("*")]
    files = [each for each in files if each.suffix in (".md", ".py")]
    return {path: str(each.relative_to(CHECKOUT)) for each in files for path in used_in(each.read_text())}


def listed_in(page):
    """`module:name` of every name in the text of the page of public interfaces."""
    rows = re.findall(r"^\| `(comity[\w.]*)` \|(.*)\|$", page, re.MULTILINE)
    return {f"{module}:{name}" for module, names in rows for name in re.findall(r"`([\w.]+)`", names)}


def _members(cls):
    names = set(getattr(cls, "__struct_fields__", ())) | set(getattr(cls, "__members__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith("comity"):
            names |= set(vars(base)) | set(inspect.get_annotations(base))
            with contextlib.suppress(OSError, TypeError):
                source = inspect.getsource(vars(base).get("__init__"))
                names |= set(re.findall(r"self\.(\w+)(?::[^=\n]+)? = ", source))
    return {name for name in names if not name.startswith("_") or name in _SPECIAL_METHODS}


def _method_signature(cls, name):
    member = inspect.getattr_static(cls, name, None)
    is_method = inspect.isfunction(member) or isinstance(member, classmethod | staticmethod)
    return signatures.record(getattr(cls, name)) if is_method else None


def _describe(thing):
    if inspect.isclass(thing):
        return {
            "signature": None if issubclass(thing, enum.Enum) else signatures.record(thing),
            "members": {name: _method_signature(thing, name) for name in sorted(_members(thing))},
            "abstract": sorted(getattr(thing, "__abstractmethods__", ())),
        }
    return {"signature": signatures.record(thing)} if inspect.isroutine(thing) else {}


def record():
    things = {path: find(path) for path in sorted(listed_in(PAGE.read_text()))}
    recorded = {path: _describe(thing) for path, thing in things.items()}
    for path, thing in things.items():
        if inspect.isclass(thing) and issubclass(thing, BaseException):
            # Bases are recorded by public path, so that a private base class is free to change its name.
            bases = thing.__mro__[1:-1]
            recorded[path]["bases"] = [
                *(other for other, value in things.items() if any(value is base for base in bases)),
                *(f"builtins:{base.__name__}" for base in bases if vars(builtins).get(base.__name__) is base),
            ]
    return recorded


def _check_one(thing, old):
    new = _describe(thing)
    if "signature" in old and not callable(thing):
        yield "cannot be called"
        return
    yield from signatures.incompatibilities(old.get("signature"), new.get("signature"))
    members = new.get("members", {})
    for name, signature in old.get("members", {}).items():
        if name not in members and not hasattr(thing, name):
            yield f"lost .{name}"
        for reason in signatures.incompatibilities(signature, members.get(name)):
            yield f".{name}() {reason}"
    for name in set(new.get("abstract", ())) - set(old.get("abstract", ())):
        yield f"now needs .{name} in subclasses"
    for base in filter(exists, old.get("bases", ())):
        if not issubclass(thing, find(base)):
            yield f"is no longer a {base}"


def check(recorded):
    for path, old in recorded.items():
        problems = _check_one(find(path), old) if exists(path) else ["is gone"]
        yield from (f"python {path.replace(':', '.')} {problem}" for problem in problems)
