"""Rids a forked child of the SQLite connections of the other simulated processes and the test.

SQLite counts the locks on a file for a whole real process. In a child, those of the copied connections would
never be released, and it would rely on locks that the operating system has not given to it.
"""

import gc
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life

_HEADER = b"SQLite format 3\0"
_JOURNAL = "-journal"


def _open_databases() -> dict[int, str]:
    """Return the paths of the databases and rollback journals that are open, by their descriptors."""
    found = {}
    for link in Path("/proc/thread-self/fd").iterdir():
        with suppress(OSError):
            path, number = str(link.readlink()), int(link.name)
            if link.is_file() and (
                path.endswith(_JOURNAL)
                or Path(path + _JOURNAL).exists()
                or os.pread(number, len(_HEADER), 0) == _HEADER
            ):
                found[number] = path
    return found


def _instances(base: type) -> list[Any]:
    kinds = [base]
    for each in kinds:
        kinds.extend(type.__subclasses__(each))
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), base)]


@contextmanager
def _shielded(files: dict[int, str]) -> Iterator[None]:
    """Keep the rollbacks of a child from changing the files of transactions still open in the parent."""
    journals = {path for path in files.values() if path.endswith(_JOURNAL)}
    numbers = [number for number, path in files.items() if {path, path + _JOURNAL} & journals]
    originals = {number: os.dup(number) for number in numbers}
    spares = {path: f"{path}-{os.getpid()}" for path in journals}
    with tempfile.TemporaryFile() as scratch:
        for number in numbers:
            os.dup2(scratch.fileno(), number)
        for path, spare in spares.items():
            os.link(path, spare)
        yield
        for path, spare in spares.items():
            with suppress(FileExistsError):
                os.link(spare, path)
            Path(spare).unlink()
        for number, original in originals.items():
            with suppress(OSError):  # Only those of the child's own connections are still open.
                if os.path.sameopenfile(number, scratch.fileno()):
                    os.dup2(original, number, inheritable=False)
            os.close(original)


class Databases:
    """Knows which life has opened each connection."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._owners: dict[int, Life] = {}
        """By `id`, because a connection takes no weak reference."""

    def install(self, substitutes: Substitutes) -> None:
        """Watch `sqlite3.connect`."""

        def connect(real: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            connection = real(*args, **kwargs)
            self._owners[id(connection)] = self._loop.life
            return connection

        with suppress(ImportError):
            with substitutes.suspended():
                import sqlite3
            substitutes.replace(sqlite3, "connect", connect)
        substitutes.callback(self._owners.clear)

    def connections(self) -> list[Any]:
        """Return what to hold on to during a fork, which frees the thread-local data of the other threads."""
        return _instances(sys.modules["sqlite3"].Connection) if self._owners and _open_databases() else []

    def keep_those_of(self, life: Life) -> None:
        """In the child, close all other connections without an effect on their files."""
        if (sqlite3 := sys.modules.get("sqlite3")) is None or not (files := _open_databases()):
            return
        gc.unfreeze()  # The test may have connected before the run.
        others = {id(it): it for it in _instances(sqlite3.Connection) if self._owners.get(id(it)) is not life}
        cursors = [it for it in _instances(sqlite3.Cursor) if id(it.connection) in others]
        with _shielded(files):
            for each in others.values():  # Unlike `close`, this works on any thread.
                sqlite3.Connection.__init__(each, ":memory:", check_same_thread=False)
            for each in cursors:
                sqlite3.Cursor.close(each)
            for each in others.values():
                sqlite3.Connection.close(each)
