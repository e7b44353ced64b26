"""What a process runs if it is started by name: "package.module:function", a module, or a command line."""

import os
import pkgutil
import re
import runpy
import shlex
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.machinery import PathFinder
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from comity.blocks.programs.core import hooks
from comity.blocks.programs.imports.addresses import without_addresses
from comity.blocks.programs.imports.modules import Launch

Word = str | os.PathLike[str]
_FUNCTION = re.compile(r"([\w.]+):([\w.]+)")
_PYTHON = re.compile(r"python[\d.]*")
_SHELL_WORD = re.compile(r"[&|;]+|\d?[<>].*")
_HARMLESS_OPTIONS = ("-u", "-B")
SCRIPTS: dict[str, str] = {}
"""The functions of the installed commands that have been looked up. A search reads all packages' files."""


@dataclass(frozen=True)
class Entry:
    """The work of such a process. `stem` begins its default name."""

    run: Callable[[], Any]
    stem: str
    launch: Launch

    def __call__(self) -> Any:
        hooks.show_loop(None)  # A new interpreter has none, and Django checks that.
        return self.run()


def entry_of(
    what: str | Sequence[Word],
    args: tuple[Any, ...],
    env: Mapping[str, Word],
    cwd: Word | None,
    shared: Collection[str],
) -> Entry:
    """Raises `ValueError` for what does not start Python code, and `TypeError` for a word of no text."""
    folder = Path(cwd or "").absolute()
    if not folder.is_dir():
        raise ValueError(f"cwd must be a directory, not {cwd!r}")
    variables = {_text("a name in env", key): _text(f"env[{key!r}]", value) for key, value in env.items()}
    path = [str(folder / each) for each in variables.get("PYTHONPATH", "").split(os.pathsep) if each]

    def entry(
        run: Callable[[], Any], stem: str, argv: list[str], *, first: Path | None, module: str = ""
    ) -> Entry:
        own_path = path if first is None else [str(first), *path]
        launch = Launch(argv, variables, str(folder), own_path, shared, module.partition(".")[0])
        return Entry(run, stem, launch)

    if isinstance(what, str) and (found := _FUNCTION.fullmatch(what)):
        return entry(partial(_call, what, *args), found[2], [found[1]], first=folder, module=found[1])
    given = _split(what) if isinstance(what, str) else list(what)
    words = [_text("each word of a command", each) for each in (*given, *args)]
    words = _without_control_socket(words, [*path, *sys.path])
    match _spelled_out(words, folder):
        case ["python", "-m", module, *rest]:
            run = partial(_run_module, module)
            return entry(run, module.rpartition(".")[2], [module, *rest], first=folder, module=module)
        case ["python", "-c", source, *rest]:
            return entry(partial(_run_source, source, "<string>"), "python", ["-c", *rest], first=folder)
        case ["python", name, *rest] if not name.startswith("-"):
            if not (file := folder / name).is_file():
                raise ValueError(f"there is no file {file}; pass its directory as cwd")
            return entry(partial(_run_file, file), file.stem, [name, *rest], first=file.parent)
        case ["python", *rest]:
            raise ValueError(
                f"{shlex.join(['python', *rest[:1]])} cannot be simulated, because all processes share one "
                "interpreter; use `python FILE`, `python -m MODULE` or `python -c CODE`"
            )
        case [command, *_] if target := _script(command):
            return entry(partial(_run_script, target), command, words, first=None)
    raise ValueError(
        f"{shlex.join(words)!r} cannot be simulated, because it is no command or module of this Python "
        'environment; start Python code, as in "python manage.py runserver" or "module:function"'
    )


def _text(name: str, value: object) -> str:
    if not isinstance(value, str | os.PathLike):
        raise TypeError(f"{name} must be a string or a path, not {value!r}")
    return os.fsdecode(value)


def _split(line: str) -> list[Word]:
    words = shlex.split(line)
    unquoted = shlex.split(line, posix=False)
    if (words and "=" in words[0]) or any(map(_SHELL_WORD.fullmatch, unquoted)):
        raise ValueError(f"a shell cannot be simulated; start each command of {line!r} alone, and pass env")
    return list(words)


def _without_control_socket(words: list[str], path: list[str]) -> list[str]:
    """A newer gunicorn would replace a real socket in the user's home, which no simulated process can use."""
    if words[:1] == ["gunicorn"] or words[1:3] == ["-m", "gunicorn"]:
        spec = PathFinder.find_spec("gunicorn", path)
        if spec is not None and Path(spec.origin or "x").with_name("ctl").is_dir():
            return [*words, "--no-control-socket"]
    return words


def _spelled_out(words: list[str], folder: Path) -> list[str]:
    """Begin each way to name a file or a module with "python", and drop the options without an effect."""
    if not words:
        return words
    command, *rest = words
    if _PYTHON.fullmatch(Path(command).name):
        while rest and rest[0] in _HARMLESS_OPTIONS:
            del rest[0]
        return ["python", *rest]
    if command.endswith(".py"):
        return ["python", *words]
    return ["python", "-m", *words] if not _script(command) and _is_module(command, folder) else words


def _is_module(name: str, folder: Path) -> bool:
    """Look for its top-level package, which imports nothing. `time` and `test` are also Unix's commands."""
    parts = name.split(".")
    if not all(map(str.isidentifier, parts)) or name in sys.stdlib_module_names:
        return False
    return (folder / parts[0]).is_dir() or (folder / f"{parts[0]}.py").is_file() or bool(find_spec(parts[0]))


def _script(command: str) -> str | None:
    if command not in SCRIPTS:
        for found in entry_points(group="console_scripts", name=command):
            SCRIPTS.setdefault(command, f"{found.module}:{found.attr}")
    return SCRIPTS.get(command)


def _call(target: str, *args: Any) -> Any:
    return pkgutil.resolve_name(target)(*args)


def _run_script(target: str) -> None:
    sys.exit(_call(target))


def _run_module(name: str) -> None:
    runpy.run_module(name, run_name="__main__", alter_sys=True)


def _run_file(file: Path) -> None:
    sys.modules["__main__"].__file__ = str(file)
    _run_source(file.read_bytes(), str(file))


def _run_source(source: str | bytes, name: str) -> None:
    code = without_addresses(compile(source, name, "exec", dont_inherit=True))
    exec(code, vars(sys.modules["__main__"]))  # noqa: S102
