"""Keeps the module paths of earlier releases importable after those modules have moved.

An old path yields the same module object as the new path, with the old class names added to it. Code in
comity uses only the new paths.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED: dict[str, tuple[str, dict[str, str]]] = {
    "comity.checkers.pytest_plugin": ("comity.pytest_plugin", {}),
    "comity.console.http": ("comity.ops.admin_http", {}),
    "comity.console.login": ("comity.ops.login", {}),
    "comity.lab": ("comity.learn.lab", {}),
    "comity.lab.system": ("comity.learn.lab.system", {}),
    "comity.protocols.outside": ("comity.protocols.plugins", {"Outside": "Plugin"}),
    "comity.replica.logged.disk": (
        "comity.replica.logged.durability",
        {"Disk": "DurabilityTracker", "History": "DebugTrail"},
    ),
    "comity.replica.logged.replay": ("comity.replica.logged.recovery", {"Replay": "LogRecovery"}),
    "comity.replica.promises": (
        "comity.replica.guarantees",
        {"Promise": "Guarantees", "Service": "LevelGuarantees"},
    ),
    "comity.replica.registers.disk": ("comity.replica.registers.durability", {"Disk": "DurabilityTracker"}),
    "comity.replica.trials": (
        "comity.replica.sim_profiles",
        {"Trial": "SimProfile", "Drawn": "DiagramStyle"},
    ),
    "comity.simulator.outside": ("comity.simulator.plugins", {}),
}
"""Old module path -> (new path, {old name: new name})."""


class AliasImporter:
    """An import finder and loader for the paths in `MOVED`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module object, which `exec_module` replaces."""

    def exec_module(self, placeholder: ModuleType) -> None:
        path, names = MOVED[placeholder.__name__]
        module = importlib.import_module(path)
        for old, new in names.items():
            setattr(module, old, getattr(module, new))
        sys.modules[placeholder.__name__] = module


def install() -> None:
    """Register the importer ahead of the path finder, which would load `comity.lab.system` a second time."""
    sys.meta_path.insert(0, AliasImporter())
