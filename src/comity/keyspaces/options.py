"""What may be chosen for a keyspace: a protocol's options, and the levels it gives with them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from comity.keyspaces.catalogue import ACTIVE, ENGINE, GroupSpec, KeyspaceError
from comity.protocols.engine.options import EXAMPLES
from comity.replica import (
    CAUSAL,
    EVENTUAL,
    LINEARIZABLE,
    SEQUENTIAL,
    SESSION,
    Guarantees,
    KeyedProtocol,
    Protocol,
)

LEVELS = (LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL)
"""All levels, the strongest first. Every replicated log can give all of them."""

MOST = 1 << 48
"""Of any option: three days in nanoseconds, and more bytes than a node holds."""

AnyProtocol = Protocol | KeyedProtocol


def is_log(protocol: AnyProtocol) -> bool:
    """Whether a protocol orders everything in one log, rather than each register on its own."""
    return isinstance(protocol, Protocol)


def is_lattice(protocol: AnyProtocol) -> bool:
    """Whether values are joined, so that only some commands mean anything."""
    return isinstance(protocol, KeyedProtocol) and protocol.semantics == "lattice"


def is_foreign(protocol: AnyProtocol) -> bool:
    """Whether another engine holds the keys."""
    return protocol.name == ENGINE


def is_viewed(protocol: AnyProtocol) -> bool:
    """Whether the control group decides who replicates, and not the protocol's own members."""
    return not isinstance(protocol, Protocol) or protocol.views


def is_chartered(protocol: AnyProtocol) -> bool:
    """Whether an operator's charter defines its keyspaces, rather than the catalogue."""
    return isinstance(protocol, Protocol) and protocol.chartered


def usual_replicas(protocol: AnyProtocol) -> int:
    """With how many it bears one that fails as it may."""
    return 4 if is_chartered(protocol) else 3


def can_move(protocol: AnyProtocol) -> bool:
    """Whether other nodes can take a keyspace over while it is served."""
    return protocol.members or (isinstance(protocol, Protocol) and protocol.views)


def one_survives(protocol: AnyProtocol) -> bool:
    """Whether any single replica has everything that a move needs; else it takes a majority of them."""
    return protocol.views if isinstance(protocol, Protocol) else is_lattice(protocol) or is_foreign(protocol)


def majority_settles(protocol: AnyProtocol) -> bool:
    """Whether a move is over once a majority of the nodes left behind have settled, rather than all."""
    return isinstance(protocol, KeyedProtocol) and protocol.majority_settles


def is_settled(protocol: AnyProtocol, keyspace: GroupSpec) -> bool:
    """Whether the control group has nothing to do about a keyspace, nor will have, unless its definition or
    the members of the cluster change. Of a log with views it watches who lives."""
    view = keyspace.view
    return (
        keyspace.state == ACTIVE
        and not (keyspace.altered or view.joining or view.outgoing)
        and set(view.nodes) == set(keyspace.nodes)
        and not (is_log(protocol) and is_viewed(protocol))
    )


def find_protocol(protocols: Mapping[str, AnyProtocol], name: str) -> AnyProtocol:
    """The protocol of that name. Raises `KeyspaceError` where there is none."""
    protocol = protocols.get(name)
    if protocol is None:
        raise KeyspaceError(
            f"unknown replication mode {name!r}; choose one of: {', '.join(sorted(protocols))}"
        )
    return protocol


def catalogued(protocols: Mapping[str, AnyProtocol], name: str) -> AnyProtocol:
    """The same, for a keyspace of the catalogue."""
    protocol = find_protocol(protocols, name)
    if is_chartered(protocol):
        raise KeyspaceError(
            f"a {name} keyspace must be created from a signed charter, because the metadata group does not "
            "tolerate Byzantine nodes; see `comity charter create --help`, or try `comity up --nodes 4 "
            "--byzantine NAME`"
        )
    return protocol


def checked_options(protocol: AnyProtocol, options: Mapping[str, str]) -> dict[str, Any]:
    """Options as their protocol has them, from words. Raises `KeyspaceError`."""
    known = [field.name for field in msgspec.structs.fields(protocol.options)]
    for name in options:
        if name not in known:
            raise KeyspaceError(
                f"{protocol.name} has no option {name!r}; valid options: {', '.join(known) or 'none'}"
            )
    if is_foreign(protocol) and not options.get("url"):
        raise KeyspaceError(
            f"the external backend needs a URL: pass URL or the option url, such as {EXAMPLES}"
        )
    try:
        built = msgspec.convert(dict(options), protocol.options, strict=False)
    except (msgspec.ValidationError, ValueError) as error:
        raise KeyspaceError(f"invalid {protocol.name} options: {error}") from None
    values = msgspec.to_builtins(built)
    chosen = {name: values[name] for name in options}
    for name, value in chosen.items():
        if isinstance(value, int) and abs(value) > MOST:
            raise KeyspaceError(f"invalid {protocol.name} options: {name} is {value}; the maximum is {MOST}")
    return chosen


def promise_of(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int) -> Guarantees | None:
    """What the protocol promises with these options; None where it states nothing. Raises `KeyspaceError` for
    no replicas."""
    if replicas < 1:
        raise KeyspaceError(f"the number of replicas must be 1 or more, not {replicas}")
    if is_chartered(protocol) and replicas < usual_replicas(protocol):
        raise KeyspaceError(f"a Byzantine keyspace needs at least 4 replicas, not {replicas}")
    if protocol.promise is None:
        return None
    return protocol.promise(msgspec.convert(dict(options), protocol.options), replicas)


def levels_of(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int) -> tuple[str, ...]:
    """The levels that it gives, the strongest first. Raises `KeyspaceError`."""
    promise = promise_of(protocol, options, replicas)
    return LEVELS if promise is None else promise.levels


def chosen_level(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int, wanted: str | None) -> str:
    """The level asked for, or what it gives unless asked for less. Raises `KeyspaceError` where it cannot be
    given."""
    promise, levels = promise_of(protocol, options, replicas), levels_of(protocol, options, replicas)
    if wanted is None:
        return levels[0]
    if wanted not in levels:
        unknown = (
            "unknown consistency level"
            if wanted not in LEVELS
            else "the replication mode does not support this level"
        )
        reason = unknown if promise is None else promise.refusals.get(wanted, unknown)
        raise KeyspaceError(
            f"{protocol.name} is not {wanted}: {reason}. Supported levels: {', '.join(levels)}"
        )
    return wanted
