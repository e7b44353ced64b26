"""Keeps seeds from meeting in files: a folder for each run, and a watch for writes outside it."""

import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_CHANGES = {
    "os.mkdir": ((0, 2),),
    "os.remove": ((0, 1),),
    "os.rmdir": ((0, 1),),
    "os.rename": ((0, 2), (1, 3)),
    "os.link": ((1, 3),),
    "os.symlink": ((1, 2),),
}
"""For an audit event, where its arguments have each changed path and the descriptor of that path's folder."""
_EVENTS = frozenset(
    {*_CHANGES, "open", "os.truncate", "sqlite3.connect", "tempfile.mkstemp", "tempfile.mkdtemp"}
    | {"socket.connect", "subprocess.Popen", "os.system", "builtins.breakpoint", "pdb.Pdb"}
)


@contextmanager
def new_folder(parent: Path, seed: int) -> Iterator[Path]:
    """Provide an empty folder for one run. It stays if the run fails."""
    shutil.rmtree(folder := parent / f"seed-{seed}", ignore_errors=True)
    folder.mkdir()
    with chdir("."):  # The run may move into the folder.
        yield folder
    shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def restorable(folder: Path) -> Iterator[Callable[[], None]]:
    """Provide a function that gives a folder its present contents again."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(folder, copy, symlinks=True, dirs_exist_ok=True)

        def restore() -> None:
            _empty(folder, Path(copy))
            shutil.copytree(copy, folder, symlinks=True, dirs_exist_ok=True)

        yield restore


def _empty(folder: Path, model: Path) -> None:
    """Keep the folders that the model has too, since one may be the working directory."""
    for path in folder.iterdir():
        if path.is_symlink() or not path.is_dir():
            path.unlink()
        elif (model / path.name).is_dir():
            _empty(path, model / path.name)
        else:
            shutil.rmtree(path)


def watch_outside(own: Path | None, on_use: Callable[[], None], on_debugger: Callable[[], None]) -> None:
    """Call `on_use` before this process changes a file, or uses a server, that another one may use too.

    Files in `own` and those that `tempfile` names do not count. The watch cannot end, so it is for a fork.
    """
    private = ["/dev/", *([] if own is None else [f"{own}/"])]

    def check(path: Any, folder: int | None = None) -> None:
        if isinstance(path, int):
            return
        start = "" if folder in (None, -1) else os.readlink(f"/proc/self/fd/{folder}")
        whole = os.path.abspath(os.path.join(start, os.fsdecode(path))) + "/"
        if not (whole.startswith(tuple(private)) or "/__pycache__/" in whole):
            on_use()

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event not in _EVENTS:
            return
        if event in _CHANGES:
            for path, folder in _CHANGES[event]:
                check(args[path], args[folder])
        elif event == "open":
            # `tempfile` opens the folder itself, for a file without a name.
            if args[2] & _WRITING and not os.path.isdir(args[0]):
                check(args[0])
        elif event in ("os.truncate", "sqlite3.connect"):
            if args[0] not in ("", ":memory:"):
                check(args[0])
        elif event.startswith("tempfile."):
            private.append(os.path.abspath(os.fsdecode(args[0])) + "/")
        elif event in ("builtins.breakpoint", "pdb.Pdb"):
            on_debugger()
        elif event != "socket.connect" or args[0].type == socket.SOCK_STREAM:
            on_use()

    sys.addaudithook(audit)
