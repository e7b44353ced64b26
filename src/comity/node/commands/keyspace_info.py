"""The read-only KEYSPACE subcommands: LIST, INFO and EXPLAIN."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from comity.formats import resp
from comity.keyspaces import catalogue as definition
from comity.keyspaces import explain as spelled
from comity.keyspaces import migrations
from comity.keyspaces.catalogue import GroupSpec, KeyspaceError
from comity.keyspaces.options import AnyProtocol, find_protocol, is_external
from comity.node.clients.connection import Connection
from comity.node.commands.catalogue_updates import CatalogueUpdates
from comity.node.commands.keyspace_args import name_of, text_of
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.groups.memory_budget import is_enforced
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import KeyspaceConfig
from comity.node.runtime.context import NodeContext
from comity.node.status.cluster import shard_start
from comity.node.status.ineffective_settings import ineffective_settings
from comity.placement import RANGE, Shards

LOOKED_AT = 500
"""The number of keys that KEYSPACE INFO samples to count a keyspace's keys. The scan blocks the
event loop.
"""


@dataclass(eq=False)
class KeyspaceInfo:
    """The handlers that describe keyspaces from this node's copy of the catalogue."""

    context: NodeContext
    directory: KeyRouter
    control: MetadataGroup
    keyspaces: CatalogueReconciler
    protocols: Mapping[str, AnyProtocol]
    settings: Sequence[KeyspaceConfig]
    """The keyspaces that are defined in the node's startup configuration."""
    decisions: CatalogueUpdates

    def listed(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle KEYSPACE LIST: return each keyspace's name, replication mode, consistency level
        and state.
        """
        catalogue = self.control.catalogue
        names = [
            name for name in catalogue.shard_maps() if catalogue.has(name) and name != definition.DEFAULT
        ]
        known = {name: definition.find(catalogue, name) for name in names}
        rows = [
            (name, group.replication, group.level, migrations.state_of(catalogue, name))
            for name, group in known.items()
        ]
        rows += [
            (name, wanted.replication, wanted.level, migrations.state_of(catalogue, name))
            for name, wanted in catalogue.desired.items()
            if name not in known and name != definition.DEFAULT
        ]
        here = [
            served for served in self.directory.by_name.values() if served.name not in catalogue.keyspaces
        ]
        rows += [
            (
                served.name,
                served.protocol.name,
                served.level,
                "signed" if served.write_rejection() else "active",
            )
            for served in here
        ]
        rows.sort(key=lambda row: (row[0] != definition.DEFAULT, row[0]))
        return resp.array([resp.array([resp.bulk(word.encode()) for word in row]) for row in rows])

    def described(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle KEYSPACE INFO name: describe a keyspace as JSON."""
        name, catalogue = name_of(args), self.control.catalogue
        found = definition.find(catalogue, name) if catalogue.has(name) else None
        served = self.directory.by_name.get(name.encode() if found is None else found.name.encode())
        if served is None:
            if name in catalogue.errors:
                raise KeyspaceError(
                    f"keyspace {name!r} could not be created as requested: {catalogue.errors[name]}"
                )
            if name not in catalogue.desired:
                definition.find(catalogue, name)
            raise KeyspaceError(f"keyspace {name!r} is not known on this node yet; try again")
        words: dict[str, Any] = {
            "name": name,
            "replication": served.protocol.name,
            "level": served.level,
            "levels": list(served.guarantees.levels),
            "refusals": served.guarantees.unsupported_levels,
            "number": served.number,
            "state": migrations.state_of(catalogue, name),
        }
        if found is not None:
            words = {**_describe(found), **words}
        if name in catalogue.migrations:
            words["move"] = self._progress(name)
        if name in catalogue.errors:
            words["trouble"] = catalogue.errors[name]
        shards = catalogue.shard_maps().get(name)
        groups = list(shards.groups if shards is not None else (served.number,))
        if name == definition.DEFAULT:  # `default` also owns the keys of keyspaces dropped with KEEP.
            groups += [
                group
                for other in catalogue.dropped_with_keys
                for group in catalogue.shard_maps()[other].groups
            ]
        each = max(10, LOOKED_AT // len(groups))
        counts = {group: _count_keys(self.directory.serving(group), each) for group in groups}
        if shards is not None and (len(shards.groups) > 1 or shards.partition == RANGE):
            words["partition"], words["shards"] = shards.partition, self._shards(shards, counts)
        words["homes"] = list(catalogue.allowed_nodes.get(name, ()))
        words["decisions"] = [
            {"at_ms": at_ms, "reason": reason}
            for at_ms, reason in catalogue.decisions
            if reason.partition(":")[0] == name
        ]
        known = [keys for keys, _ in counts.values() if keys is not None]
        words["keys"] = sum(known) if len(known) == len(counts) else None
        words["keys_exact"] = all(exact for _, exact in counts.values())
        words["here"] = served.status()
        return resp.bulk(json.dumps(words, indent=1, default=str).encode())

    def _progress(self, name: str) -> dict[str, Any]:
        """Return the progress of a keyspace's migration. The counters are complete only on the controller."""
        move = self.control.catalogue.migrations[name]
        told = [
            found for report in self.keyspaces.controller.reports.values() for found in report.moves.items()
        ]
        return {
            "stage": move.stage,
            "to": "nothing" if move.desired.drop else move.desired.replication,
            "shards": len(move.targets),
            "reason": move.reason,
            "drivers": move.workers,
            "brought": sum(found.brought for source, found in told if source in move.sources),
            "compared": sum(found.compared for source, found in told if source in move.sources),
            "trouble": " ".join(found.trouble for source, found in told if source in move.sources),
        }

    def _shards(self, shards: Shards, counts: Mapping[int, tuple[int | None, bool]]) -> list[dict[str, Any]]:
        """Describe each shard: its start, its replicas, and its leader and key count if known locally."""
        known = {group.number: group for group in self.control.catalogue.keyspaces.values()}
        told = []
        for start, number in zip(shards.starts, shards.groups, strict=True):
            group, served = known.get(number), self.directory.serving(number)
            keys, exact = counts[number]
            told.append(
                {
                    "name": "default" if group is None else group.name,
                    "number": number,
                    "start": shard_start(shards, start),
                    "nodes": list(self.control.members.voters if group is None else group.view.nodes),
                    "to": [] if group is None else sorted(set(group.nodes).difference(group.view.nodes)),
                    "leader": served.leader if isinstance(served, LocalReplica) else 0,
                    "keys": keys,
                    "keys_exact": exact,
                }
            )
        return told

    def explained(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle KEYSPACE EXPLAIN name [TEXT|JSON]: describe the guarantees of a keyspace."""
        name = name_of(args)
        form = text_of(args[3]).upper() if len(args) > 3 else "TEXT"
        if len(args) > 4 or form not in ("TEXT", "JSON"):
            raise KeyspaceError(
                "EXPLAIN takes a keyspace name and optionally TEXT or JSON; see KEYSPACE HELP"
            )
        catalogue, voters = self.control.catalogue, len(self.control.members.voters)
        options: dict[str, Any] = {}
        if catalogue.has(name):
            found = definition.find(catalogue, name)
            replication, level, options = found.replication, found.level, found.options
            replicas = len(found.nodes)
        elif name in catalogue.desired and name != definition.DEFAULT:
            wanted = catalogue.desired[name]
            replication, level, options = wanted.replication, wanted.level, wanted.options
            replicas = wanted.replicas
        else:
            served = self.directory.by_name.get(name.encode())
            if not isinstance(served, LogReplicaBase):
                definition.find(catalogue, name)
                raise KeyspaceError(f"keyspace {name!r} is not known on this node yet; try again")
            replication, level, replicas = served.protocol.name, served.level, len(served.core.members.voters)
            options = next((each.options for each in self.settings if each.name == name), {})
            if (chartered := self.directory.chartered.get(name.encode())) is not None:
                options = msgspec.to_builtins(chartered.core.options)
        protocol = find_protocol(self.protocols, replication)
        explained = spelled.explain(name, protocol, options, level, replicas, voters)
        settings, of = self.context.settings, "" if name == definition.DEFAULT else name
        policy, most = settings.text("maxmemory-policy", of), settings.number("maxmemory", of)
        ineffective = ineffective_settings(settings, catalogue, self.directory)
        explained["ineffective_settings"] = ineffective.get(name, [])
        if most and is_enforced(protocol, policy) and name.encode() not in self.directory.chartered:
            gone = (
                "writes that add data are rejected"
                if policy == "noeviction"
                else f"keys are evicted ({policy})"
            )
            explained["loss"]["text"] += f". Above maxmemory ({most:,} bytes), {gone}"

        def reply(explained: dict[str, Any]) -> bytes:
            if form == "JSON":
                return resp.bulk(json.dumps(explained, indent=1).encode())
            return resp.page(spelled.as_text(explained), connection.protocol)

        def look_into(done: Callable[[bytes], None]) -> None:
            self.context.errand(
                options["url"],
                partial(spelled.with_backend_findings, explained),
                lambda found: done(reply(found)),
                lambda error: done(reply(spelled.with_backend_error(explained, error))),
            )

        return (
            self.decisions.answer_later(connection, look_into) if is_external(protocol) else reply(explained)
        )


def _describe(keyspace: GroupSpec) -> dict[str, Any]:
    words: dict[str, Any] = msgspec.to_builtins(keyspace)
    view = keyspace.view
    words["view"] = {
        "epoch": view.epoch,
        "nodes": list(view.nodes),
        "joining": list(view.joining),
        "outgoing": list(view.outgoing),
    }
    return words


def _count_keys(group: GroupHandle, most: int) -> tuple[int | None, bool]:
    """Return the number of keys and whether it is exact. The number is None without a local replica."""
    return group.count_keys(most) if isinstance(group, LocalReplica) else (None, False)
