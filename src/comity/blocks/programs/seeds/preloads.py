"""Imports in the parent what a forked seed had to import, which otherwise takes half of each seed's time.

Such imports run outside the simulation, so a seed is the same with or without them. The user's modules
stay out, and so does a library that cannot load without them or without the test's setup, as Django's apps.
"""

import importlib
import os
import random
import sys
import threading
import warnings
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, Self

from comity.blocks.programs.imports.entries import SCRIPTS
from comity.blocks.programs.imports.modules import IS_COMPILED
from comity.blocks.programs.seeds.forks import Fork
from comity.blocks.programs.seeds.seed_memory import is_users

_MEMOS: tuple[dict[str, Any], ...] = (IS_COMPILED, SCRIPTS)
"""Facts about the installation that are slow to find."""
_unfit: set[str] = set()
"""The packages that have failed their trial."""


def _package(module: str) -> str:
    return module.partition(".")[0]


@dataclass
class Preloads:
    """What a child has loaded."""

    modules: list[str]
    memos: tuple[dict[str, Any], ...]

    @classmethod
    def since(cls, modules: Collection[str], environment: Mapping[str, str]) -> Self:
        """Compare with the child's start. A library may have read a variable that the test has set."""
        new = [name for name in sys.modules if name not in modules and not is_users(name)]
        if os.environ != environment:
            new = [name for name in new if _package(name) in sys.stdlib_module_names | {"comity"}]
        return cls(new, _MEMOS)

    def adopt(self) -> None:
        """Load the same here."""
        for own, found in zip(_MEMOS, self.memos, strict=True):
            own.update(found)
        names = [name for name in self.modules if name not in sys.modules and _package(name) not in _unfit]
        if not names:
            return
        with ExitStack() as stack:
            trial = Fork(lambda _: _try(names), lambda fork: stack.callback(fork.close))
            try:
                _unfit.update(trial.result())
            except ChildProcessError:
                _unfit.update(map(_package, names))
        state = random.getstate()
        for name in names:
            if _package(name) not in _unfit:
                with suppress(Exception), warnings.catch_warnings(action="ignore"):
                    importlib.import_module(name)
        random.setstate(state)


def _try(names: list[str]) -> set[str]:
    """Return the packages whose import fails, starts a thread or loads a module of the user."""
    warnings.simplefilter("ignore")
    unfit = set()
    for name in names:
        known, threads = set(sys.modules), threading.active_count()
        try:
            importlib.import_module(name)
        except Exception:  # noqa: BLE001
            unfit.add(_package(name))
        with_files = (each for each in sys.modules.keys() - known if hasattr(sys.modules[each], "__file__"))
        if threading.active_count() > threads or any(map(is_users, with_files)):
            return set(map(_package, names))  # Later imports would no longer show that they do it too.
    return unfit
