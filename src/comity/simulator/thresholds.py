"""The patches that give internal thresholds the smaller values of `Settings.thresholds`."""

import math
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module

from comity.simulator.mutants.mutation import Replacement
from comity.store.scripts import lua

_NODE_PACKAGES = ("comity.node", "comity.store", "comity.replica", "comity.protocols")
_SCRIPT_LIMITS = {"short scripts": "SHORT_SCRIPT_LIMITS", "long scripts": "LONG_SCRIPT_LIMITS"}


def replacements_for(thresholds: Mapping[str, int]) -> tuple[Replacement, ...]:
    """Return the patches that set the constants among `thresholds`. The simulator passes the other limits to
    the nodes. Slices of scripts then end only by their work, which keeps the run deterministic.
    """
    constants: list[tuple[str, str, object]] = []
    for owner, constant in _SCRIPT_LIMITS.items():
        fields = {
            name.partition(".")[2]: value for name, value in thresholds.items() if name.startswith(owner)
        }
        limits = getattr(lua, constant)._replace(slice_seconds=math.inf, **fields)
        constants.append(("store.scripts.lua", constant, limits))
    for name, value in thresholds.items():
        module, _, constant = name.rpartition(".")
        if constant.isupper():
            constants.append((module, constant, value))
    return tuple(_everywhere(constants))


def _everywhere(constants: list[tuple[str, str, object]]) -> Iterator[Replacement]:
    """Yield a patch for each (module, constant, value), also in the node's modules that have imported it."""
    originals = [getattr(import_module(f"comity.{module}"), constant) for module, constant, _ in constants]
    loaded = [
        (each, vars(each)) for name, each in list(sys.modules.items()) if name.startswith(_NODE_PACKAGES)
    ]
    for original, (_, constant, value) in zip(originals, constants, strict=True):
        yield from ((each, constant, value) for each, names in loaded if names.get(constant) is original)
