"""The registry of simulation profiles that protocols declare, with their defaults filled in.

Raft is tested as the `default` keyspace, with the full workload. Every other profile is tested in a separate
keyspace, which is created before the faults start.
"""

from typing import Any

import msgspec

from comity.keyspaces.options import is_chartered
from comity.protocols import beside, load
from comity.protocols.plugins import read
from comity.replica import KeyedProtocol, Protocol
from comity.replica.sim_profiles import OVERWRITES, UPDATES, DiagramStyle
from comity.replica.sim_profiles import SimProfile as Declared

NAME = "t"
"""Name of the keyspace under test."""
LATE_KEYSPACE = "group1"
"""A keyspace that the "found" fault creates mid-run. Some workloads use its keys before it exists."""

RAFT = "raft"
FULL_WORKLOAD_READ_LEVELS = (
    "linearizable",
    "linearizable",
    "linearizable",
    "session",
    "sequential",
    "eventual",
)
"""The default read levels of the full workload. The first is the one that most clients use."""


class Trial(Declared, frozen=True, kw_only=True):
    """A simulation profile with its defaults filled in and its full name, such as quorum-eventual."""

    replication: str
    """The name of the protocol."""
    prefix: str = f"{NAME}:"
    """Key prefix of the keyspace under test; empty for the default keyspace."""
    chartered: bool = False
    """Whether this is a Byzantine keyspace, which a charter defines."""
    source: str = ""
    """The location of the protocol, if it is external."""

    @property
    def runs_full_workload(self) -> bool:
        """Whether the profile runs the full workload of log-replicated keyspaces, not a per-key one."""
        return not self.registers

    @property
    def diagram_styles(self) -> tuple[DiagramStyle, ...]:
        """The protocol's styles for its messages in diagrams."""
        if self.source:
            return read(self.source).declared("DRAWN", DiagramStyle, "sim_profiles")
        return getattr(beside("sim_profiles").get(self.replication), "DRAWN", ())

    def create_command(
        self, name: str = NAME, options: dict[str, Any] | None = None, replicas: int = 0
    ) -> list[str]:
        """Return the KEYSPACE CREATE command for this profile, with extra `options`. 0 replicas means all
        nodes.
        """
        command = ["KEYSPACE", "CREATE", name, "REPLICATION", self.replication, "CONSISTENCY", self.level]
        if replicas:
            command += ["REPLICAS", str(replicas)]
        for option, value in sorted({**self.options, **self.bounds, **(options or {})}.items()):
            command += ["OPTION", option, str(value).lower() if isinstance(value, bool) else str(value)]
        return command


def with_defaults(protocol: Protocol | KeyedProtocol, declared: Declared) -> Trial:
    """Complete a protocol's declared simulation profile with default values."""
    fields = msgspec.structs.asdict(declared)
    is_log = isinstance(protocol, Protocol)
    blind = isinstance(protocol, KeyedProtocol) and protocol.semantics == "register" and not protocol.atomic
    name = f"{protocol.name}-{declared.name}" if declared.name else protocol.name
    level = declared.level or _strongest_level(protocol, declared.options)
    usual = (
        FULL_WORKLOAD_READ_LEVELS
        if is_log and not declared.registers and level == FULL_WORKLOAD_READ_LEVELS[0]
        else (level,)
    )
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


def _strongest_level(protocol: Protocol | KeyedProtocol, options: dict[str, Any]) -> str:
    if protocol.promise is None:
        return FULL_WORKLOAD_READ_LEVELS[0]
    return protocol.promise(msgspec.convert(options, protocol.options, strict=False), 3).levels[0]


_PROTOCOLS = load()
_DECLARED_BY_PROTOCOL = {
    name: getattr(module, "TRIALS", (Declared(),)) for name, module in beside("sim_profiles").items()
}
_BUILT_IN_PROFILES = {
    trial.name: trial
    for name, protocol in _PROTOCOLS.items()
    for trial in (with_defaults(protocol, each) for each in _DECLARED_BY_PROTOCOL.get(name, (Declared(),)))
}
TRIALS = {
    name: trial
    for name, trial in _BUILT_IN_PROFILES.items()
    if not trial.special and _PROTOCOLS[trial.replication].promise is not None
}
"""The main profiles of the protocols that declare guarantees, by name."""
VARIANTS = {name: trial for name, trial in _BUILT_IN_PROFILES.items() if trial.special}
"""Additional profiles, whose workloads each target one weak spot."""
INCLUDED: dict[str, Trial] = {}
"""Profiles of external protocols, registered by `plugins.include`."""


def trial_of(name: str, protocols: dict[str, Protocol | KeyedProtocol] | None = None) -> Trial:
    """Return the profile called `name`, or else the default profile of the protocol `protocols[name]`.

    Raises `KeyError` if there is neither.
    """
    return (
        _BUILT_IN_PROFILES.get(name)
        or INCLUDED.get(name)
        or with_defaults((protocols or {})[name], Declared())
    )
