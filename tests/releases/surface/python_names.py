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
_SPECIAL_METHODS = {
    f"__{name}__"
    for name in ("enter", "exit", "aenter", "aexit", "iter", "len", "getitem", "contains", "call")
}
ENTRY_POINTS = (
    "comity.checkers:pytest_plugin",
    "comity.console.main:main",
    "comity.explorer.models:abd",
    "comity.explorer.models:commit",
    "comity.explorer.models:election",
    "comity.explorer.models:synod",
)
"""Names that users reach through packaging metadata or the command line, without an import statement."""
HEALTH_CHECK_NAMES = ("comity.ops.admin_http:ask", "comity.ops.login:login_in", "comity.ops.login:use")
"""Names that the released deploy/healthy.py imports. Users may have copies of that script."""
CONTRACT_MODULES = ("comity", "comity.protocols.engine.contract")
"""Modules that are public even if no document imports from them."""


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
    except (ImportError, AttributeError):
        return False
    return True


def _imports(paths):
    """`module:name` of what the files import, and of what they use of an imported plain module."""
    for path in paths:
        if path.suffix not in (".md", ".py") or path.name == "build.py":
            continue
        text = path.read_text()
        for module, names in _IMPORT.findall(text):
            for name in (part.split()[0] for part in names.strip("()").split(",") if part.strip()):
                yield f"{module}:{name}"
                found = find(f"{module}:{name}") if exists(f"{module}:{name}") else None
                if inspect.ismodule(found) and not hasattr(found, "__path__"):
                    used = (f"{module}:{name}.{each}" for each in re.findall(rf"\b{name}\.(\w+)", text))
                    yield from filter(exists, used)


def _exports(module_name):
    """The module's `__all__`, or else the classes, functions and constants that it defines."""
    module = importlib.import_module(module_name)
    if hasattr(module, "__all__"):
        return module.__all__
    source = inspect.getsource(module)
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and (
            (value.__module__, value.__name__) == (module_name, name)  # Aliases are listed separately.
            if inspect.isclass(value) or inspect.isfunction(value)
            else name.isupper() and re.search(rf"^{name}\b", source, re.MULTILINE)
        )
    ]


def public_paths():
    """`module:name` of every public name in this checkout."""
    documents = [CHECKOUT / "README.md", *CHECKOUT.glob("src/**/skeletons/*")]
    documents += [*(CHECKOUT / "docs").rglob("*"), *(CHECKOUT / "examples").rglob("*")]
    paths = set(_imports(documents))
    modules = {path.partition(":")[0] for path in paths}
    modules |= {name for name in CONTRACT_MODULES if exists(f"{name}:__name__")}
    paths |= {f"{module}:{name}" for module in modules for name in _exports(module)}
    paths |= {*_imports((CHECKOUT / "deploy").rglob("*.py")), *HEALTH_CHECK_NAMES}
    return sorted({*paths, *filter(exists, ENTRY_POINTS)})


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
    things = {path: find(path) for path in public_paths()}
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
