"""Protocol capabilities, and validation of a keyspace's options and consistency level."""

from collections.abc import Mapping
from typing import Any

import msgspec

from comity.keyspaces.catalogue import ACTIVE, ENGINE, GroupSpec, KeyspaceError
from comity.parsing.fields import parse_fields
from comity.protocols.engine.options import EXAMPLES, IN_PLACE_OPTIONS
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
"""All consistency levels, strongest first. Every log-replicated protocol can provide all of them."""

MAX_OPTION_VALUE = 1 << 48
"""The limit for any numeric option: three days in nanoseconds, and more bytes than a node can store."""

AnyProtocol = Protocol | KeyedProtocol


def is_log_replicated(protocol: AnyProtocol) -> bool:
    """Return True if the protocol orders all writes in one log, rather than replicating each key
    separately.
    """
    return isinstance(protocol, Protocol)


def is_lattice(protocol: AnyProtocol) -> bool:
    """Return True if the protocol merges values as CRDTs, and so supports only some commands."""
    return isinstance(protocol, KeyedProtocol) and protocol.semantics == "lattice"


def is_external(protocol: AnyProtocol) -> bool:
    """Return True if an external backend stores the keys."""
    return protocol.name == ENGINE


def has_managed_membership(protocol: AnyProtocol) -> bool:
    """Return True if the metadata group, rather than the protocol itself, decides the replica set."""
    return not isinstance(protocol, Protocol) or protocol.views


def is_chartered(protocol: AnyProtocol) -> bool:
    """Return True if the protocol's keyspaces are defined by a charter (a signed list of replicas and
    clients, for Byzantine fault tolerance), not by the catalogue.
    """
    return isinstance(protocol, Protocol) and protocol.chartered


def default_replicas(protocol: AnyProtocol) -> int:
    """Return the default number of replicas: 4 for Byzantine protocols, otherwise 3."""
    return 4 if is_chartered(protocol) else 3


def can_change_replicas(protocol: AnyProtocol) -> bool:
    """Return True if the protocol can change its replica set while serving requests."""
    return protocol.members or (isinstance(protocol, Protocol) and protocol.views)


def one_replica_suffices(protocol: AnyProtocol) -> bool:
    """Return True if one surviving replica is enough to migrate the data; otherwise a majority is needed."""
    return protocol.views if isinstance(protocol, Protocol) else is_lattice(protocol) or is_external(protocol)


def majority_settles(protocol: AnyProtocol) -> bool:
    """Return True if a change of replica set completes once a majority of the old replicas, not all, have
    handed over their data.
    """
    return isinstance(protocol, KeyedProtocol) and protocol.majority_settles


def is_settled(protocol: AnyProtocol, keyspace: GroupSpec) -> bool:
    """Return True if a group needs no action from the controller until its definition or the cluster's
    membership changes.

    A log-replicated group whose replica set the metadata group manages, such as a chain, is never settled,
    because the controller performs its failovers.
    """
    view = keyspace.view
    return (
        keyspace.state == ACTIVE
        and not (keyspace.altered or view.joining or view.outgoing)
        and set(view.nodes) == set(keyspace.nodes)
        and not (is_log_replicated(protocol) and has_managed_membership(protocol))
    )


def find_protocol(protocols: Mapping[str, AnyProtocol], name: str) -> AnyProtocol:
    """Return the protocol with this name, or raise `KeyspaceError`."""
    protocol = protocols.get(name)
    if protocol is None:
        raise KeyspaceError(
            f"unknown replication mode {name!r}; choose one of: {', '.join(sorted(protocols))}"
        )
    return protocol


def find_catalogue_protocol(protocols: Mapping[str, AnyProtocol], name: str) -> AnyProtocol:
    """Return the protocol with this name, for a keyspace that the catalogue will define. Raises
    `KeyspaceError` if it is unknown or is a Byzantine protocol, whose keyspaces need a signed charter.
    """
    protocol = find_protocol(protocols, name)
    if is_chartered(protocol):
        raise KeyspaceError(
            f"a {name} keyspace must be created from a signed charter, because the metadata group does not "
            "tolerate Byzantine nodes; see `comity charter create --help`, or try `comity up --nodes 4 "
            "--byzantine NAME`"
        )
    return protocol


def checked_options(protocol: AnyProtocol, options: Mapping[str, str]) -> dict[str, Any]:
    """Parse textual options into the protocol's option types. Raises `KeyspaceError`."""
    known = [field.name for field in msgspec.structs.fields(protocol.options)]
    for name in options:
        if name not in known:
            raise KeyspaceError(
                f"{protocol.name} has no option {name!r}; valid options: {', '.join(known) or 'none'}"
            )
    if is_external(protocol) and not options.get("url"):
        raise KeyspaceError(
            f"the external backend needs a URL: pass URL or the option url, such as {EXAMPLES}"
        )
    try:
        built = msgspec.convert(parse_fields(options, protocol.options), protocol.options, strict=False)
    except (msgspec.ValidationError, ValueError) as error:
        raise KeyspaceError(f"invalid {protocol.name} options: {error}") from None
    values = msgspec.to_builtins(built)
    chosen = {name: values[name] for name in options}
    for name, value in chosen.items():
        if isinstance(value, int) and abs(value) > MAX_OPTION_VALUE:
            raise KeyspaceError(
                f"invalid {protocol.name} options: {name} is {value}; the maximum is {MAX_OPTION_VALUE}"
            )
    return chosen


def in_place_options(protocol: AnyProtocol, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of `options` that a running group can adopt."""
    names = IN_PLACE_OPTIONS if is_external(protocol) else ()
    return {name: value for name, value in options.items() if name in names}


def guarantees_of(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int) -> Guarantees | None:
    """Return the protocol's guarantees with these options, or None if it declares none.

    Raises `KeyspaceError` if there are too few replicas.
    """
    if replicas < 1:
        raise KeyspaceError(f"the number of replicas must be 1 or more, not {replicas}")
    if is_chartered(protocol) and replicas < default_replicas(protocol):
        raise KeyspaceError(f"a Byzantine keyspace needs at least 4 replicas, not {replicas}")
    if protocol.promise is None:
        return None
    return protocol.promise(msgspec.convert(dict(options), protocol.options), replicas)


def levels_of(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int) -> tuple[str, ...]:
    """Return the consistency levels that the protocol supports, strongest first. Raises `KeyspaceError`."""
    promise = guarantees_of(protocol, options, replicas)
    return LEVELS if promise is None else promise.levels


def chosen_level(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int, wanted: str | None) -> str:
    """Return the consistency level `wanted`, or the protocol's strongest if that is None. Raises
    `KeyspaceError` if the protocol does not support the level.
    """
    promise, levels = guarantees_of(protocol, options, replicas), levels_of(protocol, options, replicas)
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
