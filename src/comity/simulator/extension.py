"""The module, if any, that adds workloads, mutants and checks to the simulator.

`comity simulate` has none. comity's tests of itself, which only a clone has, name theirs. It may declare:

- `WORKLOADS`: the rows of `workload_table`, by name.
- `MUTANTS`, and `catching_seeds` for them; see `coverage`.
- `watch_cluster` and `watch_run`, which add checks to a strict case; see `Simulation` and `run_case`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

SELF_TESTS_ADVICE = "comity's self-tests: in a clone of the repository, run `python -m comity_selftest`"
"""The end of a message about something that only they have."""

_modules = [""]
"""A stack whose top is the extension in use."""


def current_extension() -> str:
    """Return the name of the module in use, or ""."""
    return _modules[-1]


@contextmanager
def extended_by(module: str) -> Iterator[None]:
    """Use a module, or none if its name is empty, in this process. It is imported when it is first needed."""
    _modules.append(module)
    try:
        yield
    finally:
        _modules.pop()


def declared[T](name: str, default: T) -> T:
    """Return what the extension declares under `name`, or `default` if none is in use."""
    module = current_extension()
    return getattr(import_module(module), name) if module else default
