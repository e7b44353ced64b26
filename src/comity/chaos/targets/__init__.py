"""Clusters of other systems for `comity chaos --target`, run from locally installed programs.

Each target is a module with a subclass of `target.Target`, and the module's name is the target's name. It
imports its client library lazily. `scenario` has the clients shared by all targets, and `anomalies`
classifies what they observed.
"""

from __future__ import annotations

import importlib
import pkgutil

from comity.chaos.targets.target import Target, Unusable


def find_target(name: str) -> type[Target]:
    """Return the target class with this name, or raise `Unusable`."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    known = {kind.__module__.rpartition(".")[2]: kind for kind in Target.__subclasses__()}
    if name not in known:
        raise Unusable(f"unknown target {name!r}: choose from {', '.join(sorted(known))}")
    return known[name]
