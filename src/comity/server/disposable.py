"""Prepares a disposable process: a single node in memory, with all its databases in one external backend.

The node starts with a catalogue that already routes every key to the backend, so there is no moment at which
it could store one itself. Processes with the same cluster name derive the same namespaces and raise no fence.
They therefore share their rows as the nodes of a cluster do.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from hashlib import sha256

from msgspec.structs import replace

from comity.formats.keyspace_names import database_keyspace
from comity.formats.versions import SUPPORTED
from comity.keyspaces import catalogue
from comity.keyspaces.backends.descriptions import Description, join_shared
from comity.keyspaces.creation import KeyspaceSpec, desired_state_of
from comity.node import HostConfig
from comity.node.runtime.dynamic_config import SETTINGS
from comity.placement import WHOLE, Shards
from comity.protocols.engine.contract import VALUES, EngineError, Rejected, Space, end_of
from comity.protocols.plugins import with_outside
from comity.server.config import ServerConfig
from comity.server.datadir import identity_of
from comity.server.errors import SettingsError, StartError
from comity.server.external import connect

START_TIMEOUT_S, RETRY_S = 30.0, 0.5
"""How long a starting process waits for its backend, which may be starting too, and how often it tries."""


def space_name(cluster: str, database: int) -> str:
    """Return the namespace of a database. Stored rows depend on it, so it must never change."""
    return f"shared-{sha256(cluster.encode()).hexdigest()[:20]}-{database}"


async def with_backend(config: HostConfig, settings: ServerConfig, log: Callable[..., None]) -> HostConfig:
    """Open or create the databases in the backend, if the settings have one, and return `config` with their
    catalogue. Raises `StartError`.
    """
    if not settings.backend:
        return config
    if identity_of(settings.data):
        raise SettingsError(
            f"{settings.data} has the data of a node, which --backend would not serve",
            "to start without it, pass another path as --data; `comity import` copies keys between servers",
        )
    deadline_s, reported = time.monotonic() + START_TIMEOUT_S, ""
    while True:
        try:
            spaces, has_keys = await asyncio.to_thread(_open_spaces, settings)
            break
        except EngineError as error:
            if isinstance(error, Rejected) or time.monotonic() >= deadline_s:
                raise StartError(f"cannot use the backend at {settings.backend}: {error}") from error
            if reported != (reported := str(error)):
                log("waiting for the backend", reason=reported)
        await asyncio.sleep(RETRY_S)
    log("backend opened", url=settings.backend, cluster=settings.cluster, has_keys=has_keys)
    if settings.secrets and not settings.audit:
        log("no audit log", remedy="pass --audit with a directory that outlives this process, or with none")
    return replace(config, backend_catalogue=catalogue.encode(_catalogue_of(settings, spaces)))


def _open_spaces(settings: ServerConfig) -> tuple[dict[str, Description], bool]:
    """Return the description of each database by its namespace, in order, and whether any has keys.

    All are created at once, because a process would not notice that another has begun to use one.
    """
    count = int(settings.set.get("databases", SETTINGS["databases"].default))
    names = [space_name(settings.cluster, database) for database in range(count)]
    with closing(connect(settings.backend)) as engine:
        spaces = {
            name: join_shared(engine, name, settings.cluster, database, SUPPORTED.newest)
            for database, name in enumerate(names)
        }
        return spaces, any(engine.scan(Space(name, 0), VALUES, end_of(VALUES), 1) for name in names)


def _catalogue_of(settings: ServerConfig, spaces: Mapping[str, Description]) -> catalogue.Catalogue:
    spec = KeyspaceSpec(name="", replication=catalogue.ENGINE, options={"url": settings.backend})
    wanted = desired_state_of(with_outside(())[0], 1, spec)
    # The stored format is the one that all other processes can read.
    found = catalogue.Catalogue(format=min(each.format for each in spaces.values()), settings=settings.set)
    for database, (space, description) in enumerate(spaces.items()):
        name = database_keyspace(database)
        found, groups = catalogue.with_groups(found, name, wanted, [(settings.node,)])
        found = replace(found, shards={**found.shards, name: Shards(WHOLE, (b"",), groups)})
        group = catalogue.find(found, name).name
        found = catalogue.with_group_fields(found, group, space=space, origin=description.origin)
    return replace(found, version=1)
