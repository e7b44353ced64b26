"""Lets a forked child open a database and exit, although its parent has used RocksDB.

RocksDB has one set of background threads in a process, and a child believes that it still has them. A flush
would wait for them for ever, and joining them at exit can crash. Nothing resets that state, so the child
loads the library again from a copy of its file. Starting more threads would not do: they would run the jobs
that the parent had queued, on the parent's files.
"""

import importlib.util
import shutil
import tempfile
import threading
from types import ModuleType

from comity.server.errors import StartError
from comity.store.engines import block_cache, compaction, ingesting, rocksdb, tables, view_cursor
from comity.system.calls import skip_earlier_exit_handlers
from comity.system.forks import after_fork

IMPORTERS = (block_cache, compaction, ingesting, rocksdb, tables, view_cursor)
"""The modules that import from rocksdict."""


class _Library:
    def __init__(self) -> None:
        self._copy: ModuleType | None = None
        self._is_used = self._is_inherited = False
        self._lock = threading.Lock()
        after_fork(self, _Library._forget_parent)

    def _forget_parent(self) -> None:
        self._lock, self._is_inherited = threading.Lock(), self._is_used
        if self._is_inherited:
            skip_earlier_exit_handlers()

    def prepare(self) -> None:
        """Call this before opening a database. Raises `StartError`."""
        with self._lock:
            if self._is_inherited:
                try:
                    self._load_again()
                except (ImportError, OSError) as error:
                    raise StartError(
                        f"RocksDB was used before the fork, and cannot be loaded again: {error}",
                        'open no store before the fork, or start the process with the "spawn" method',
                    ) from error
            self._is_used, self._is_inherited = True, False

    def _load_again(self) -> None:
        original = importlib.import_module("rocksdict.rocksdict")
        with tempfile.TemporaryDirectory(prefix="comity-") as directory:
            path = shutil.copy(str(original.__file__), directory)
            spec = importlib.util.spec_from_file_location(f"{__name__}.rocksdict", path)
            assert spec is not None
            assert spec.loader is not None
            copy = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(copy)
        for name, old in vars(self._copy or original).items():
            for module in IMPORTERS:
                if isinstance(old, type) and getattr(module, name, None) is old:
                    setattr(module, name, getattr(copy, name))
        self._copy = copy


prepare_rocksdb = _Library().prepare
