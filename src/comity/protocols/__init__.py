"""Replication protocols, a folder each; `load` finds them.

A folder here is a protocol when its package has a `PROTOCOL` (a `replica.Protocol` or
`replica.KeyedProtocol`). Nothing else needs to know of it: a new protocol is a new folder.
How simulations try it and draw its messages, it may say in `trials.py` (see `replica.trials`).
Protocols that live elsewhere are read by `outside`.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Iterator
from importlib.util import find_spec
from types import ModuleType

from comity.replica import KeyedProtocol, Protocol

__all__ = ["beside", "load"]


def _folders() -> Iterator[tuple[str, Protocol | KeyedProtocol]]:
    """Every package in this room that is a protocol, in alphabetical order."""
    for module in sorted(pkgutil.iter_modules(__path__), key=lambda module: module.name):
        folder = f"{__name__}.{module.name}"
        protocol = getattr(importlib.import_module(folder), "PROTOCOL", None) if module.ispkg else None
        if protocol is not None:
            yield folder, protocol


def load() -> dict[str, Protocol | KeyedProtocol]:
    """Every protocol in this room, by name, in alphabetical order.

    Raises `ValueError` where two folders claim one name.
    """
    found: dict[str, Protocol | KeyedProtocol] = {}
    for _, protocol in _folders():
        if protocol.name in found:
            raise ValueError(f"two protocols have the name {protocol.name!r}")
        found[protocol.name] = protocol
    return found


def beside(module: str) -> dict[str, ModuleType]:
    """The modules of that name in the folders of protocols, by protocol; some have none."""
    module = {"trials": "sim_profiles", "promise": "guarantees"}.get(module, module)  # Earlier names.
    return {
        protocol.name: importlib.import_module(f"{folder}.{module}")
        for folder, protocol in _folders()
        if find_spec(f"{folder}.{module}") is not None
    }
