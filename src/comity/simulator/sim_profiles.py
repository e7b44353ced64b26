"""Every kind of keyspace that simulations try: what the folders of protocols declare, with all defaults.

Raft is tried as the `default` keyspace, with everything that can be asked. Any other kind is tried in a
keyspace of its own beside it, created before anything goes wrong; its keys have that keyspace's prefix.
"""

from __future__ import annotations

from typing import Any

import msgspec

from comity.keyspaces.options import is_chartered
from comity.protocols import beside, load
from comity.protocols.plugins import read
from comity.replica import KeyedProtocol, Protocol
from comity.replica.sim_profiles import OVERWRITES, UPDATES, DiagramStyle
from comity.replica.sim_profiles import SimProfile as Declared

NAME = "t"
"""Of the keyspace under trial."""

RAFT = "raft"
LEVELS_OF_LOGS = ("linearizable", "linearizable", "linearizable", "session", "sequential", "eventual")


class Trial(Declared, frozen=True, kw_only=True):
    """A declared trial with its defaults filled in. Its name is the whole one, such as quorum-eventual."""

    replication: str
    """The name of its protocol."""
    prefix: str = f"{NAME}:"
    """Of the keys under trial."""
    chartered: bool = False
    """Whether a charter defines its keyspace, see `siege`."""
    source: str = ""
    """Where its protocol comes from, if that is no part of comity."""

    @property
    def log(self) -> bool:
        """Whether everything is asked that a log can do."""
        return not self.registers

    @property
    def drawn(self) -> tuple[DiagramStyle, ...]:
        """How its protocol wants its messages drawn."""
        if self.source:
            return read(self.source).declared("DRAWN", DiagramStyle, "sim_profiles")
        return getattr(beside("sim_profiles").get(self.replication), "DRAWN", ())

    def create(self, name: str = NAME, options: dict[str, Any] | None = None, replicas: int = 0) -> list[str]:
        """The command that creates the keyspace, with more options, on so many nodes (0: on all)."""
        words = ["KEYSPACE", "CREATE", name, "REPLICATION", self.replication, "CONSISTENCY", self.level]
        if replicas:
            words += ["REPLICAS", str(replicas)]
        for option, value in sorted({**self.options, **self.bounds, **(options or {})}.items()):
            words += ["OPTION", option, str(value).lower() if isinstance(value, bool) else str(value)]
        return words


def filled(protocol: Protocol | KeyedProtocol, declared: Declared) -> Trial:
    """A trial that the folder of a protocol declares, with its defaults."""
    fields = msgspec.structs.asdict(declared)
    is_log = isinstance(protocol, Protocol)
    blind = isinstance(protocol, KeyedProtocol) and protocol.semantics == "register" and not protocol.atomic
    name = f"{protocol.name}-{declared.name}" if declared.name else protocol.name
    level = declared.level or _strongest(protocol, declared.options)
    usual = LEVELS_OF_LOGS if is_log and not declared.registers and level == LEVELS_OF_LOGS[0] else (level,)
    return Trial(
        **{
            **fields,
            "name": name,
            "replication": protocol.name,
            "chartered": is_chartered(protocol),
            "level": level,
            "registers": declared.registers or (() if is_log else OVERWRITES if blind else UPDATES),
            "counters": not blind if declared.counters is None else declared.counters,
            "levels": declared.levels or usual,
            "prefix": "" if name == RAFT else f"{NAME}:",
        }
    )


def _strongest(protocol: Protocol | KeyedProtocol, options: dict[str, Any]) -> str:
    if protocol.promise is None:
        return LEVELS_OF_LOGS[0]
    return protocol.promise(msgspec.convert(options, protocol.options, strict=False), 3).levels[0]


_PROTOCOLS = load()
_DECLARED = {
    name: getattr(module, "TRIALS", (Declared(),)) for name, module in beside("sim_profiles").items()
}
_ALL = {
    trial.name: trial
    for name, protocol in _PROTOCOLS.items()
    for trial in (filled(protocol, each) for each in _DECLARED.get(name, (Declared(),)))
}
TRIALS = {
    name: trial
    for name, trial in _ALL.items()
    if not trial.special and _PROTOCOLS[trial.replication].promise is not None
}
"""Every kind of keyspace that promises something, by name."""
VARIANTS = {name: trial for name, trial in _ALL.items() if trial.special}
"""The same kinds asked in other ways, each to press one weak spot."""
INCLUDED: dict[str, Trial] = {}
"""Those of protocols from outside, see `outside.include`."""


def trial_of(name: str, protocols: dict[str, Protocol | KeyedProtocol] | None = None) -> Trial:
    """The trial of that name; of a protocol that has no folder, the usual one. Raises `KeyError`."""
    return _ALL.get(name) or INCLUDED.get(name) or filled((protocols or {})[name], Declared())
