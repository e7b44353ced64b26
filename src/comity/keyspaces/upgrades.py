"""What a cluster remembers about an upgrade that is not finalized, as functions on the catalogue.

An earlier release may still lead the metadata group, and would drop a new field of the catalogue. It would
also copy an unknown setting to its standby. The state is therefore stored as an override for a node ID that
no node can have: every release keeps it, and none applies, shows or copies it.
"""

import msgspec
from msgspec.structs import replace

from comity.keyspaces.catalogue import Catalogue, KeyspaceError

_NO_NODE, _NAME = 0, "upgrade"
UNKNOWN_STANDBY = ""
"""Stands for a standby that seems to exist, but whose follower has not named it."""
MAX_STANDBYS = 16


class RunningTime(msgspec.Struct, frozen=True):
    """For how long all members together have run a release that reads `format`."""

    format: int
    seconds: int
    start_counts: dict[int, int]
    """The latest start of each member that is known to have been with such a release."""


class UpgradeState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of an upgrade. Finalizing deletes it."""

    is_held: bool = False
    running_time: RunningTime | None = None
    restarted_at: int = 0
    """The catalogue version at which an operator last set the running time back."""
    standbys: dict[str, int] = {}
    """The format of each standby, by its cluster's identity."""


NO_UPGRADE = UpgradeState()
_decode = msgspec.json.Decoder(UpgradeState).decode


def state_of(catalogue: Catalogue) -> UpgradeState:
    """Return the state of a catalogue's upgrade."""
    stored = catalogue.node_overrides.get(_NO_NODE)
    return _decode(stored[_NAME]) if stored else NO_UPGRADE


def with_state(catalogue: Catalogue, state: UpgradeState) -> Catalogue:
    """Return the catalogue with this state: the same object, if it has that state already."""
    if state == state_of(catalogue):
        return catalogue
    overrides = {node: own for node, own in catalogue.node_overrides.items() if node != _NO_NODE}
    if state != NO_UPGRADE:
        overrides[_NO_NODE] = {_NAME: msgspec.json.encode(state).decode()}
    return replace(catalogue, node_overrides=overrides)


def restarted(catalogue: Catalogue, newest_format: int, is_held: bool | None = None) -> Catalogue:
    """Discard the running time, and set or end the hold unless `is_held` is None.

    The result is always a change, so the log orders it against the finalization. Raises `KeyspaceError`.
    """
    if catalogue.format >= newest_format:
        raise KeyspaceError(
            f"nothing was changed: the cluster has format {catalogue.format}, the newest that this node "
            "supports, so any upgrade to its release is finalized"
        )
    state = state_of(catalogue)
    is_held = state.is_held if is_held is None else is_held
    return with_state(
        catalogue, replace(state, is_held=is_held, running_time=None, restarted_at=catalogue.version + 1)
    )


def with_standby(catalogue: Catalogue, identity: str, format_version: int) -> Catalogue:
    """Record the format of a standby. One that is named replaces `UNKNOWN_STANDBY`."""
    state = state_of(catalogue)
    known = {name: each for name, each in state.standbys.items() if name != UNKNOWN_STANDBY}
    if identity not in known and len(known) >= MAX_STANDBYS:
        identity, format_version = UNKNOWN_STANDBY, 0
    return with_state(catalogue, replace(state, standbys=known | {identity: format_version}))
