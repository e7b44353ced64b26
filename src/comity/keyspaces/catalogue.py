"""Keyspaces and the catalogue of them: values, and the changes that may be made to them.

The catalogue is part of the state of the `default` group, which is always Raft and is the control group of
its cluster; every change is one entry of its log, and has the next version: functions that change it leave
the version as it is, for several changes may be one. What takes keys from one group to another, be it a new
keyspace, another protocol or more shards, is a move: see `moves`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from comity.formats.versions import FIRST, WITH_SHARDS
from comity.placement import RANGE, WHOLE, Layout, Machine, Shards
from comity.replica import View

DEFAULT = "default"
ACTIVE = "active"
ENGINE = "engine"
"""The replication of keyspaces that another system holds."""

MOST_KEYSPACES = 1000
MOST_GROUPS = 4000
MOST_DECISIONS = 50
NAME_CHARACTERS = 64
FIRST_NUMBER = 0x8000_0000


class KeyspaceError(ValueError):
    """A definition that cannot be: says which, why, and what would do."""


class GroupSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One group of replicas: of a keyspace, or of a shard of one. name: that of the keyspace, which further
    groups have with a colon and their number. number: never used twice. level: what it promises unless asked
    for less. options: of its protocol. nodes: who is to hold it. replicas: how many those ought to be, once
    there are so many members. founders: who held it first, in the view of epoch 1. view: in force. altered:
    the version of the catalogue that its level is as of, until every node goes by it, then 0. floor: tokens
    of what it was given by the groups that had its keys before; whoever reads there has seen that.
    ordered: whether its keys are kept in their own order, which is so from its first one on.
    space: where its keys are in another engine, "" where nodes have them.
    state, since: of use to earlier versions, which create and drop keyspaces in steps of their own.
    """

    name: str = msgspec.field(name="name")
    number: int = msgspec.field(name="number")
    replication: str = msgspec.field(name="replication")
    level: str = msgspec.field(name="level")
    nodes: tuple[int, ...] = msgspec.field(name="nodes")
    replicas: int = msgspec.field(name="replicas")
    founders: tuple[int, ...] = msgspec.field(name="founders")
    view: View = msgspec.field(name="view")
    options: dict[str, Any] = msgspec.field(name="options", default={})
    state: str = msgspec.field(name="state", default=ACTIVE)
    since: int = msgspec.field(name="since", default=0)
    altered: int = msgspec.field(name="altered", default=0)
    floor: tuple[bytes, ...] = msgspec.field(name="floor", default=())
    ordered: bool = msgspec.field(name="ordered", default=False)
    space: str = msgspec.field(name="space", default="")

    @property
    def keyspace(self) -> str:
        """The name of the keyspace that it belongs to."""
        return self.name.partition(":")[0]


class ShardRange(msgspec.Struct, frozen=True, array_like=True):
    """Neighbouring shards of a keyspace that others are to replace. starts: where those behind the first of
    them begin."""

    groups: tuple[int, ...]
    starts: tuple[bytes, ...] = ()


class DesiredState(msgspec.Struct, frozen=True, kw_only=True):
    """How a keyspace is to be; or that it is to be no more, with its keys (`gone`), or without (`kept`).
    homes: the nodes that it may be on, where these are not all. starts: where its shards behind the first
    begin, where it is partitioned by range. part: the shards that this is about, where it is not about all.
    force: nobody is waited for who is away, and what only they had is lost."""

    replication: str = msgspec.field(name="replication")
    level: str = msgspec.field(name="level")
    replicas: int = msgspec.field(name="replicas")
    options: dict[str, Any] = msgspec.field(name="options", default={})
    partition: str = msgspec.field(name="partition", default=WHOLE)
    shards: int = msgspec.field(name="shards", default=1)
    gone: bool = msgspec.field(name="gone", default=False)
    kept: bool = msgspec.field(name="kept", default=False)
    homes: tuple[int, ...] = msgspec.field(name="homes", default=())
    starts: tuple[bytes, ...] = msgspec.field(name="starts", default=())
    part: ShardRange | None = msgspec.field(name="part", default=None)
    force: bool = msgspec.field(name="force", default=False)


class Migration(msgspec.Struct, frozen=True, kw_only=True):
    """Keys on their way from some groups (sources) to new ones (targets). staying: the sources that have
    other keys still when it is over. after: who has the keys of the keyspace then, None where it is no more.
    stage, since: see `moves`, and the version of the catalogue that it is as of. drivers: by source, who sees
    to it: a node, and which start of it, for what it knew is forgotten with the next. absent: nodes that were
    not waited for when the sources were sealed: what they had begun there is over. reason: why."""

    wanted: DesiredState = msgspec.field(name="wanted")
    sources: tuple[int, ...] = msgspec.field(name="sources")
    targets: tuple[int, ...] = msgspec.field(name="targets")
    staying: tuple[int, ...] = msgspec.field(name="staying")
    after: Shards | None = msgspec.field(name="after")
    stage: str = msgspec.field(name="stage")
    since: int = msgspec.field(name="since")
    drivers: dict[int, tuple[int, int]] = msgspec.field(name="drivers", default={})
    absent: tuple[int, ...] = msgspec.field(name="absent", default=())
    reason: str = msgspec.field(name="reason", default="")


class Alert(msgspec.Struct, frozen=True, array_like=True):
    """Something that is wrong, since when (Unix milliseconds), and whether somebody was told."""

    since_ms: int
    text: str
    told: bool = False


class Revision(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """One change of settings, see `revisions`."""

    number: int = msgspec.field(name="number", default=0)
    at_ms: int = msgspec.field(name="at_ms")
    """Unix milliseconds, by the clock of the node that was asked."""
    user: str = msgspec.field(name="user")
    address: str = msgspec.field(name="address")
    node: int = msgspec.field(name="node")
    """Whose exceptions were changed; 0 for the settings of all."""
    before: dict[str, str | None] = msgspec.field(name="before", default={})
    after: dict[str, str | None] = msgspec.field(name="after")
    """By name; None for what is not set."""
    undoes: int = msgspec.field(name="undoes", default=0)


class Catalogue(msgspec.Struct, frozen=True, kw_only=True):
    """keyspaces: all groups but the control group, by name. version: one more with each change. numbers:
    given out. shards: by keyspace, which groups have its keys (`default` only where others than the control
    group have some); kept: keyspaces that are no more, whose keys belong to `default` and stay where they
    are. wishes: how keyspaces are to be that are not so yet. moves: by keyspace, what is under way for that.
    troubles: by keyspace, why a wish cannot be. cluster_key: what nodes show one another, so that no stranger
    speaks for one. format: the one that all nodes write, see `comity.formats.versions`. settings: those that
    are not at their default, see `comity.node.runtime.dynamic_config`. libraries: of functions, by
    name. users: by name, as
    `security.users` writes them. users_changed: that they are as of, until every node goes by them, then 0.
    guarded: whether every node knows that there are users. token_key: with which tokens are signed. revoked:
    the numbers of tokens, each with when it would have ended. invited: nodes that may join, each with its
    invitation. machines: where nodes run, as far as they tell. homes: by keyspace, the nodes that it may be
    on, where these are not all. decisions: what was done lately that nobody has asked for, each with when
    (Unix milliseconds). asked: by keyspace, how many shards somebody has asked for.
    alerts: what is wrong, by the name of a rule and what it is about.
    """

    version: int = msgspec.field(name="version", default=0)
    numbers: int = msgspec.field(name="numbers", default=0)
    keyspaces: dict[str, GroupSpec] = msgspec.field(name="keyspaces", default={})
    cluster_key: str = msgspec.field(name="cluster_key", default="")
    format: int = msgspec.field(name="format", default=FIRST)
    settings: dict[str, str] = msgspec.field(name="settings", default={})
    libraries: dict[str, bytes] = msgspec.field(name="libraries", default={})
    users: dict[bytes, bytes] = msgspec.field(name="users", default={})
    users_changed: int = msgspec.field(name="users_changed", default=0)
    guarded: bool = msgspec.field(name="guarded", default=False)
    token_key: str = msgspec.field(name="token_key", default="")
    revoked: dict[str, int] = msgspec.field(name="revoked", default={})
    invited: dict[int, str] = msgspec.field(name="invited", default={})
    shards: dict[str, Shards] = msgspec.field(name="shards", default={})
    kept: tuple[str, ...] = msgspec.field(name="kept", default=())
    wishes: dict[str, DesiredState] = msgspec.field(name="wishes", default={})
    moves: dict[str, Migration] = msgspec.field(name="moves", default={})
    troubles: dict[str, str] = msgspec.field(name="troubles", default={})
    machines: dict[int, Machine] = msgspec.field(name="machines", default={})
    homes: dict[str, tuple[int, ...]] = msgspec.field(name="homes", default={})
    decisions: tuple[tuple[int, str], ...] = msgspec.field(name="decisions", default=())
    asked: dict[str, int] = msgspec.field(name="asked", default={})
    alerts: dict[str, Alert] = msgspec.field(name="alerts", default={})
    exceptions: dict[int, dict[str, str]] = msgspec.field(name="exceptions", default={})
    """By node, the settings in which it does not go by those of all."""
    revisions: tuple[Revision, ...] = msgspec.field(name="revisions", default=())
    """The last changes of settings, the oldest first."""
    leftovers: dict[str, str] = msgspec.field(name="leftovers", default={})
    """Spaces that no group has any more and that are not empty yet, each with the URL of its engine."""
    directories: dict[int, str] = msgspec.field(name="directories", default={})
    """The name of the data directory of each node that is or was a member. Empty before format 8."""

    def names_group(self, number: int) -> bool:
        """Whether it says anything of the group with that number."""
        maps = [*self.shards.values(), *(move.after for move in self.moves.values() if move.after)]
        return (
            any(group.number == number for group in self.keyspaces.values())
            or any(number in shards.groups for shards in maps)
            or any(number in (*move.sources, *move.targets, *move.drivers) for move in self.moves.values())
        )

    def has(self, name: str) -> bool:
        """Whether there is a keyspace of that name."""
        return name in self.placed() and name not in self.kept

    def placed(self) -> dict[str, Shards]:
        """By keyspace, which groups have its keys."""
        return self.shards if self.format >= WITH_SHARDS else _whole(self.keyspaces)

    def groups_of(self, name: str) -> list[GroupSpec]:
        """The groups that have the keys of a keyspace."""
        shards = self.placed().get(name)
        numbers = shards.groups if shards is not None else ()
        return [group for group in self.keyspaces.values() if group.number in numbers]


def _whole(groups: dict[str, GroupSpec]) -> dict[str, Shards]:
    """Each group has all of its keyspace."""
    return {
        name: Shards(WHOLE, (b"",), (group.number,))
        for name, group in groups.items()
        if group.state == ACTIVE
    }


EMPTY = Catalogue()

encode = msgspec.msgpack.Encoder().encode


class _Encoded(Catalogue, frozen=True, kw_only=True):
    """A catalogue whose keyspaces are not decoded."""

    keyspaces: dict[str, msgspec.Raw] = msgspec.field(name="keyspaces", default={})  # type: ignore[assignment]


_decode = msgspec.msgpack.Decoder(_Encoded).decode
_decode_keyspace = msgspec.msgpack.Decoder(GroupSpec).decode


class Reader:
    """Decodes one catalogue after another, and of each only what the one before did not have."""

    def __init__(self) -> None:
        self._encoded: dict[str, msgspec.Raw] = {}
        self._keyspaces: dict[str, GroupSpec] = {}

    def read(self, data: bytes) -> tuple[Catalogue, list[GroupSpec]]:
        """The catalogue, the empty one of nothing, and those of its keyspaces that are new or changed. Raises
        `msgspec.MsgspecError`."""
        found = _decode(data) if data else _Encoded()
        before, encoded = self._encoded, found.keyspaces
        fresh = {name: _decode_keyspace(each) for name, each in encoded.items() if before.get(name) != each}
        known = self._keyspaces
        keyspaces = {name: fresh.get(name) or known[name] for name in encoded}
        self._encoded, self._keyspaces = encoded, keyspaces
        catalogue = Catalogue(**{**msgspec.structs.asdict(found), "keyspaces": keyspaces})
        return catalogue, list(fresh.values())


def check_name(name: str) -> None:
    """Raise `KeyspaceError` for a name that keys cannot carry."""
    if not name or ":" in name or not name.isprintable() or len(name) > NAME_CHARACTERS:
        raise KeyspaceError(
            f"keyspace name {name!r} must be 1 to {NAME_CHARACTERS} printable characters without ':'"
        )


def with_groups(
    catalogue: Catalogue, name: str, wanted: DesiredState, places: Sequence[tuple[int, ...]]
) -> tuple[Catalogue, tuple[int, ...]]:
    """The catalogue with further groups for a keyspace, which have no keys yet, and their numbers. places:
    the nodes of each. Raises `KeyspaceError`."""
    keyspaces, first = dict(catalogue.keyspaces), catalogue.numbers
    if len(keyspaces) + len(places) > MOST_GROUPS:
        raise KeyspaceError(
            f"cannot add {len(places)} shards: the cluster has {len(keyspaces)}, and the limit is "
            f"{MOST_GROUPS}, including migration targets; request fewer shards, or drop a keyspace first"
        )
    for number, nodes in enumerate(places, first):
        group = GroupSpec(
            name=name if name not in keyspaces and name != DEFAULT else f"{name}:{number}",
            number=FIRST_NUMBER + number,
            replication=wanted.replication,
            level=wanted.level,
            options=wanted.options,
            nodes=nodes,
            replicas=len(nodes),
            founders=nodes,
            view=View(1, nodes),
            since=catalogue.version + 1,
            ordered=wanted.partition == RANGE,
        )
        keyspaces[group.name] = group
    numbers = tuple(range(FIRST_NUMBER + first, FIRST_NUMBER + first + len(places)))
    after = msgspec.structs.replace(
        catalogue, numbers=first + len(places), keyspaces=dict(sorted(keyspaces.items()))
    )
    return after, numbers


def find(catalogue: Catalogue, name: str) -> GroupSpec:
    """The first group of the keyspace of that name: what holds for one holds for all. Raises `KeyspaceError`
    where there is none."""
    if not catalogue.has(name):
        others = [other for other in catalogue.placed() if catalogue.has(other) and other != DEFAULT]
        known = ", ".join([DEFAULT, *others])
        raise KeyspaceError(f"there is no keyspace {name!r}; existing keyspaces: {known}")
    return catalogue.groups_of(name)[0]


def named(catalogue: Catalogue, name: str) -> GroupSpec:
    """The group of that name. Raises `KeyspaceError` where there is none."""
    if name not in catalogue.keyspaces:
        raise KeyspaceError(f"there is no shard {name!r}")
    return catalogue.keyspaces[name]


def changed(catalogue: Catalogue, name: str, **fields: Any) -> Catalogue:
    """The catalogue with these fields of one group changed."""
    keyspace = msgspec.structs.replace(named(catalogue, name), **fields)
    return msgspec.structs.replace(catalogue, keyspaces={**catalogue.keyspaces, name: keyspace})


def alter(catalogue: Catalogue, name: str, level: str, nodes: tuple[int, ...], replicas: int) -> Catalogue:
    """The catalogue with another level of a group, or other nodes for it. Raises `KeyspaceError`."""
    before = named(catalogue, name)
    altered = before.altered if level == before.level else catalogue.version + 1
    return changed(catalogue, name, level=level, nodes=nodes, replicas=replicas, altered=altered)


def without_groups(catalogue: Catalogue, numbers: Collection[int]) -> Catalogue:
    """The catalogue without these groups, of which nobody needs anything any more."""
    kept = {name: group for name, group in catalogue.keyspaces.items() if group.number not in numbers}
    gone = [group for group in catalogue.keyspaces.values() if group.number in numbers and group.space]
    left = [*catalogue.leftovers.items(), *((group.space, group.options["url"]) for group in gone)]
    return msgspec.structs.replace(catalogue, keyspaces=kept, leftovers=dict(left[-MOST_GROUPS:]))


def with_spaces(catalogue: Catalogue, draw: Callable[[int], bytes]) -> Catalogue:
    """The catalogue in which new groups in engines have a space that no other cluster will ever name."""
    new = {
        name: msgspec.structs.replace(group, space=draw(10).hex())
        for name, group in catalogue.keyspaces.items()
        if group.replication == ENGINE and not group.space
    }
    return msgspec.structs.replace(catalogue, keyspaces={**catalogue.keyspaces, **new}) if new else catalogue


def without_settings(catalogue: Catalogue, name: str) -> dict[str, str]:
    """The settings of the catalogue but for those of one keyspace."""
    return {key: value for key, value in catalogue.settings.items() if not key.startswith(f"{name}:")}


def with_machine(catalogue: Catalogue, node: int, machine: Machine) -> Catalogue:
    """The catalogue with what a node tells of itself."""
    return msgspec.structs.replace(catalogue, machines={**catalogue.machines, node: machine})


def decided(catalogue: Catalogue, wall_ms: int, reason: str) -> Catalogue:
    """The catalogue that tells what was done, and why."""
    return msgspec.structs.replace(
        catalogue, decisions=(*catalogue.decisions, (wall_ms, reason))[-MOST_DECISIONS:]
    )


def with_alerts(
    catalogue: Catalogue,
    begun: Mapping[str, Alert] = {},
    ended: Collection[str] = (),
    told: Collection[str] = (),
) -> Catalogue:
    """The catalogue with new alerts, without those that are over, and with what somebody was told of."""
    alerts = {name: alert for name, alert in catalogue.alerts.items() if name not in ended}
    alerts = {
        name: msgspec.structs.replace(alert, told=alert.told or name in told)
        for name, alert in {**begun, **alerts}.items()
    }
    return msgspec.structs.replace(catalogue, alerts=alerts) if alerts != catalogue.alerts else catalogue


def with_homes(catalogue: Catalogue, name: str, homes: tuple[int, ...]) -> Catalogue:
    """The catalogue in which a keyspace may be on these nodes only, or on any."""
    others = {other: nodes for other, nodes in catalogue.homes.items() if other != name}
    return msgspec.structs.replace(catalogue, homes={**others, name: homes} if homes else others)


def layout_of(catalogue: Catalogue) -> Layout:
    """Which nodes have which groups."""
    return Layout(catalogue.machines, (group.nodes for group in catalogue.keyspaces.values()))


def with_cluster_key(catalogue: Catalogue, cluster_key: str) -> Catalogue:
    """The catalogue with what nodes show one another."""
    return msgspec.structs.replace(catalogue, cluster_key=cluster_key)


def with_format(catalogue: Catalogue, number: int) -> Catalogue:
    """The catalogue with a newer format, which every member reads."""
    return msgspec.structs.replace(catalogue, format=number, shards=catalogue.placed())


def with_libraries(catalogue: Catalogue, libraries: dict[str, bytes]) -> Catalogue:
    """The catalogue with these libraries of functions."""
    return msgspec.structs.replace(catalogue, libraries=libraries)


def with_users(catalogue: Catalogue, users: dict[bytes, bytes]) -> Catalogue:
    """The catalogue with these users."""
    return msgspec.structs.replace(catalogue, users=users, users_changed=catalogue.version + 1)


def with_tokens(catalogue: Catalogue, token_key: str, revoked: dict[str, int]) -> Catalogue:
    """The catalogue with this key for tokens, and with those that are worth nothing any more. It holds as
    changes of users do."""
    return msgspec.structs.replace(
        catalogue, token_key=token_key, revoked=revoked, users_changed=catalogue.version + 1
    )


def with_invited(catalogue: Catalogue, invited: dict[int, str]) -> Catalogue:
    """The catalogue with these invitations, see `comity.node.control.join_tokens`."""
    return msgspec.structs.replace(catalogue, invited=invited)


def with_users_known(catalogue: Catalogue) -> Catalogue:
    """The catalogue once every node goes by its users."""
    return msgspec.structs.replace(catalogue, users_changed=0, guarded=bool(catalogue.users))


def with_view(catalogue: Catalogue, name: str, view: View) -> Catalogue:
    """The catalogue with the next view of a keyspace. Raises `KeyspaceError` where it is not the next."""
    keyspace = named(catalogue, name)
    if view.epoch != keyspace.view.epoch + 1:
        raise KeyspaceError(f"view {view.epoch} does not follow view {keyspace.view.epoch} of {name!r}")
    return changed(catalogue, name, view=view)


def check_replicas(members: int, replicas: int) -> None:
    """Raise `KeyspaceError` where there are not as many members."""
    if not 1 <= replicas <= members:
        raise KeyspaceError(
            f"cannot place {replicas} replicas in a cluster of {members} members; choose 1 to {members}, or "
            "add members first"
        )


def choose_nodes(
    members: Sequence[int], replicas: int, number: int, layout: Layout | None = None
) -> tuple[int, ...]:
    """Where a new group lives: `replicas` of the members, see `Layout`; where that makes no difference, its
    number does. Raises `KeyspaceError` where there are not so many."""
    check_replicas(len(members), replicas)
    ordered = sorted(members)
    start = number % len(ordered)
    layout = layout or Layout()
    return layout.led_evenly(layout.choose(ordered[start:] + ordered[:start], replicas))
