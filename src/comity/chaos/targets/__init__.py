"""Real clusters of other systems, from the programs installed on this machine: `comity chaos --target`.

A target is one file here with a subclass of `target.Target`, and is called as the file is. It imports its
driver only where it uses it. `trial` has the clients of all targets, and `anomalies` counts what they saw.
"""

from __future__ import annotations

import importlib
import pkgutil

from comity.chaos.targets.target import Target, Unusable


def target_called(name: str) -> type[Target]:
    """The class of a target; Unusable when there is none."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    known = {kind.__module__.rpartition(".")[2]: kind for kind in Target.__subclasses__()}
    if name not in known:
        raise Unusable(f"unknown target {name!r}: choose from {', '.join(sorted(known))}")
    return known[name]
