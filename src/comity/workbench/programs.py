"""Turns a user's program file into the command that starts a node."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from comity.workbench.messages import printable
from comity.workbench.settings import Unusable

Program = str | Path | Sequence[str | Path]
"""A program path, or a sequence of a path and its arguments."""

INTERPRETERS = {".py": sys.executable, ".js": "node", ".mjs": "node", ".cjs": "node", ".rb": "ruby"}
BUILD_SECONDS = 600
"""The time limit for compiling a Go program."""


def argv_of(program: Program) -> list[str]:
    """Return the program's path and arguments as a list."""
    return [str(program)] if isinstance(program, str | Path) else [str(word) for word in program]


def command_of(program: Program, built: Path) -> list[str]:
    """Return a command that starts `program` from any directory, compiling Go source to `built`. Raises
    `Unusable`.
    """
    name, *arguments = argv_of(program)
    path = Path(name if Path(name).exists() else shutil.which(name) or name).absolute()
    if not path.is_file():
        raise Unusable(f"{name} is not a file: pass the program that implements one node")
    if path.suffix in INTERPRETERS:
        return [_installed(INTERPRETERS[path.suffix], name), str(path), *arguments]
    if path.suffix == ".go":
        _build_go(path, built)
        return [str(built), *arguments]
    if not os.access(path, os.X_OK):
        raise Unusable(
            f"{name} is not executable: run chmod +x, or pass a {', '.join(INTERPRETERS)} or .go file"
        )
    return [str(path), *arguments]


def _installed(tool: str, name: str) -> str:
    """Return the absolute path of `tool`, or raise `Unusable` saying that the program `name` needs it."""
    if found := shutil.which(tool):
        return os.path.abspath(found)
    raise Unusable(f"{name} needs {tool}, which is not on the PATH: install it")


def _build_go(path: Path, built: Path) -> None:
    """Build the file's whole package if it is inside a Go module, otherwise only the file."""
    in_module = any((folder / "go.mod").exists() for folder in path.parents)
    command = [_installed("go", path.name), "build", "-o", str(built), "." if in_module else str(path)]
    try:
        subprocess.run(command, cwd=path.parent, capture_output=True, timeout=BUILD_SECONDS, check=True)
    except subprocess.CalledProcessError as error:
        raise Unusable(f"{path.name} failed to build:\n{printable(error.stderr.strip(), 4000)}") from None
    except subprocess.TimeoutExpired:
        raise Unusable(
            f"go build took over {BUILD_SECONDS} s: build {path.name} yourself and pass the executable"
        ) from None
