"""Clusters of other systems, such as etcd, for `comity chaos --target`, run from locally installed programs.

Each such system is a *target*: a module, named after it, with a subclass of `target.Target`. The module
imports its client library lazily. `scenario` has the clients shared by all targets, and `anomalies`
classifies what they observed.
"""

import importlib
import pkgutil

from comity.chaos.targets.target import Target, Unusable


def find_target(name: str) -> type[Target]:
    """Return the target class with this name, or raise `Unusable`."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    known = {kind.__module__.rpartition(".")[2].replace("_", "-"): kind for kind in Target.__subclasses__()}
    if name not in known:
        raise Unusable(f"unknown target {name!r}: choose from {', '.join(sorted(known))}")
    return known[name]
