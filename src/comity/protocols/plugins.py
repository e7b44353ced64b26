"""Loading of third-party protocols from a *source*: a file, a directory or an entry point name.

A plugin is imported only when it is named, so a broken one affects no other.
"""

import importlib
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from comity.protocols import load
from comity.replica import KeyedProtocol, Protocol

GROUP = "comity.protocols"
"""The entry point group of protocol plugins. Each entry point names a module."""


class UnusableProtocol(Exception):
    """A plugin that cannot be loaded. The message gives its source and the reason."""


class Plugin(NamedTuple):
    """A loaded third-party protocol, with its source and module."""

    source: str
    module: ModuleType
    protocol: Protocol | KeyedProtocol

    def declared[Declared](self, name: str, kind: type[Declared], file: str) -> tuple[Declared, ...]:
        """Return the tuple of `kind` objects that the plugin defines as `name`, or () if it has none.

        It is looked up in the plugin's module, and then in its submodule `file`.
        """
        with blamed(self.source):
            module = self.module
            if not hasattr(module, name) and hasattr(module, "__path__"):
                path = f"{module.__name__}.{file}"
                module = importlib.import_module(path) if find_spec(path) else module
            found = getattr(module, name, ())
            if not isinstance(found, tuple | list) or not all(isinstance(each, kind) for each in found):
                raise UnusableProtocol(f"{name} must be a tuple of {kind.__name__}")
            return tuple(found)


def is_path(source: str) -> bool:
    """Return True if `source` is a path. A bare word never is, even if such a file exists."""
    return "/" in source or source.endswith(".py") or source in (".", "..")


def check_name(name: str) -> None:
    """Raise `UnusableProtocol` if `name` is malformed or belongs to a built-in protocol."""
    if not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", name):
        raise UnusableProtocol(
            f"{name!r} is not a valid name: use up to 32 characters from a-z, 0-9 and '-', starting with a "
            "letter"
        )
    if name in load():
        raise UnusableProtocol(f"comity already has a protocol named {name!r}: choose another name")


def read(source: str) -> Plugin:
    """Import and validate the plugin at `source`. Raises `UnusableProtocol`."""
    with blamed(source):
        module = from_path(Path(source).resolve()) if is_path(source) else _import_entry_point(source)
        protocol = getattr(module, "PROTOCOL", None)
        if not isinstance(protocol, Protocol | KeyedProtocol):
            raise UnusableProtocol("it must set PROTOCOL to a Protocol or a KeyedProtocol of comity.replica")
        check_name(protocol.name)
        if missing := sorted(getattr(protocol.build, "__abstractmethods__", ())):
            raise UnusableProtocol(f"its core does not define {', '.join(missing)}")
        options = protocol.options()
        if protocol.promise is not None:
            protocol.promise(options, 3)
        return Plugin(source, module, protocol)


def with_outside(sources: Iterable[str]) -> tuple[dict[str, Protocol | KeyedProtocol], list[str]]:
    """Return the built-in and plugin protocols by name, and an error message per unusable source."""
    protocols, errors = load(), []
    for source in sources:
        try:
            protocol = read(source).protocol
        except UnusableProtocol as error:
            errors.append(str(error))
            continue
        if protocols.setdefault(protocol.name, protocol) is not protocol:
            errors.append(f"{source}: ignored, because a protocol named {protocol.name!r} is already loaded")
    return protocols, errors


@contextmanager
def blamed(source: str) -> Iterator[None]:
    """Convert exceptions in the `with` block to an `UnusableProtocol` that names the plugin `source` and, if
    known, its failing line.
    """
    try:
        yield
    except UnusableProtocol as error:
        raise UnusableProtocol(f"{source}: {error}") from None
    except SyntaxError as error:
        where = f"line {error.lineno} of {Path(error.filename or source).name}"
        raise UnusableProtocol(f"{source}: SyntaxError in {where}: {error.msg}") from error
    except (Exception, SystemExit) as error:
        frames = traceback.extract_tb(error.__traceback__)
        own = [frame for frame in frames if Path(frame.filename).is_relative_to(Path(source).resolve())]
        where = f" in line {own[-1].lineno} of {Path(own[-1].filename).name}" if own else ""
        raise UnusableProtocol(f"{source}: {type(error).__name__}{where}: {error}") from error


def describe_error(error: BaseException) -> str:
    """Return the type and message of an exception, with the innermost line of protocol code that raised."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if _is_protocol_code(Path(frame.filename))]
    where = f" in line {own[-1].lineno} of {Path(own[-1].filename).name}" if own else ""
    return f"{type(error).__name__}{where}: {error}".removesuffix(": ")


def _is_protocol_code(file: Path) -> bool:
    """Return whether a file belongs to a protocol, and not to the rest of comity or the standard library."""
    protocols = Path(__file__).parent
    if file.is_relative_to(protocols.parent):
        return file.is_relative_to(protocols)
    in_library = file.is_relative_to(Path(traceback.__file__).parent) and "site-packages" not in file.parts
    return file.is_absolute() and not in_library


def from_path(path: Path) -> ModuleType:
    """Import a Python file or package directory, at most once per process."""
    # Name the module by its full path, so that queue.py shadows nothing and equal file names do not clash.
    name = f"comity_outside_{blake2b(bytes(path), digest_size=8).hexdigest()}"
    if name in sys.modules:
        return sys.modules[name]
    file = path / "__init__.py" if path.is_dir() else path
    spec = spec_from_file_location(name, file)
    if not file.is_file() or spec is None or spec.loader is None:
        raise UnusableProtocol(f"there is no Python file {file}")
    module = sys.modules[name] = module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _import_entry_point(name: str) -> ModuleType:
    from importlib.metadata import entry_points

    points = entry_points(group=GROUP)
    if name not in points.names:
        raise UnusableProtocol(
            f"no installed package has this entry point in {GROUP} (available: "
            f"{', '.join(sorted(points.names)) or 'none'}); to load a file or directory, pass ./{name}.py "
            f"or ./{name}"
        )
    return importlib.import_module(points[name].module)
