"""The `Mutant` type, and the patching that inserts a mutant's bug for one simulation."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any

import msgspec

from comity.simulator.mutants.plans import Plan
from comity.simulator.settings import Case, Delay, Fault

Replacement = tuple[type | ModuleType, str, Any]
"""A patch: (class or module, attribute name, temporary value)."""

_INHERITED = object()
"""Stands for the original value of an attribute that the patched class only inherits."""


class Mutant(msgspec.Struct, frozen=True, kw_only=True):
    """A deliberate bug, and the simulation scenario that exposes it."""

    name: str
    """The name used on the command line."""
    wrong: str
    """A description of the bug."""
    rule: str
    """The rule that the bug breaks, with its source if it has one."""
    replacements: tuple[Replacement, ...]
    unaudited: type | None = None
    """A protocol core class whose invariant checks are disabled, so that only its external behavior can
    expose the bug.
    """
    plan: Plan | None = None
    """The fault plan that exposes the bug, or None for the default random faults."""
    delays: Callable[[Sequence[Fault]], tuple[Delay, ...]] | None = None
    """Returns scripted message delays for the faults of `plan`, for a race that random timing rarely
    hits. Ignored without a `plan`.
    """
    nodes: int = 5
    duration_ms: int = 6_000
    per_second: int = 60
    """Total client operations per second."""
    protocol: str = "raft"
    """The protocol under test."""
    trial: str = ""
    """The simulation profile, if not the protocol's default; see `sim_profiles`."""
    lies: tuple[str, ...] = ()
    """The misbehaviors of one Byzantine node that exploits the bug."""
    workload: str = ""
    """The option of the workload that has to find the bug, such as "crowd", or "" for a basic case; see
    `workload_table`. It runs with the seed's own features and faults.
    """
    feeds: bool = False
    """Whether the generated workload runs with change feeds."""
    searches: bool = False
    """Whether it runs with search indexes."""
    theme: str = ""
    """The theme of the load workload; see `load.plan`."""
    scenario: Callable[[Case], Case] | None = None
    """Rewrites the case of the mutant's workload, to bring about a situation that few seeds have."""


def always(value: Any) -> Callable[..., Any]:
    """Return a function that ignores its arguments and returns `value`."""
    return lambda *arguments, **options: value


class StaleTargetError(AttributeError):
    """A replacement names an attribute that its class or module does not have."""


def replacements_of(mutant: Mutant) -> tuple[Replacement, ...]:
    """Return all patches of a mutant, including the one that disables its core's invariant checks, if it asks
    for that.
    """
    if mutant.unaudited is None:
        return mutant.replacements
    return (*mutant.replacements, (mutant.unaudited, "check", always(None)))


def _has_attribute(owner: type | ModuleType, name: str) -> bool:
    if isinstance(owner, type):
        # `hasattr` would also accept attributes of the metaclass, such as `ABCMeta.register`.
        return any(name in vars(base) for base in owner.__mro__)
    return hasattr(owner, name)


@contextmanager
def patched_attributes(replacements: tuple[Replacement, ...]) -> Iterator[None]:
    """Replace attributes of classes and modules for the duration of the block.

    Raises `StaleTargetError`, before anything is replaced, if a target neither exists nor is inherited.
    Setting such an attribute would have no effect on the code under test.
    """
    for owner, name, _ in replacements:
        if not _has_attribute(owner, name):
            raise StaleTargetError(f"cannot replace {owner.__name__}.{name}: there is no such attribute")
    with ExitStack() as undo:
        for owner, name, value in replacements:
            original = vars(owner).get(name, _INHERITED)
            setattr(owner, name, value)
            if original is _INHERITED:
                undo.callback(delattr, owner, name)
            else:
                undo.callback(setattr, owner, name, original)
        yield


@contextmanager
def inserted(mutant: Mutant | None) -> Iterator[None]:
    """Insert the mutant's bug for the duration of the block. None inserts nothing."""
    with patched_attributes(replacements_of(mutant) if mutant else ()):
        yield
