"""Prepares a disposable process: a single node in memory, with all its databases in one external backend.

The node starts with a catalogue that already routes every key to the backend, so there is no moment at which
it could store one itself. Processes with the same cluster name derive the same namespaces and raise no fence.
They therefore share their rows as the nodes of a cluster do.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import closing

from msgspec.structs import replace

from comity.keyspaces import catalogue
from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.backends.descriptions import Description
from comity.keyspaces.backends.shared import BelowFloor, catalogue_of, open_spaces
from comity.node.groups.processes.exchange import Exchange
from comity.node.runtime.config import HostConfig
from comity.node.runtime.dynamic_config import SETTINGS
from comity.protocols.engine.contract import (
    VALUES,
    EngineError,
    NoConnectionLeft,
    Rejected,
    Space,
    TakenOver,
    end_of,
    is_attachable,
)
from comity.protocols.plugins import with_outside
from comity.server.config import ServerConfig
from comity.server.disk.datadir import identity_of
from comity.server.errors import SettingsError, StartError
from comity.server.external import connect

START_TIMEOUT_S, RETRY_S = 30.0, 0.5
"""How long a starting process waits for its backend, which may be starting too, and how often it tries."""
GREETING_TIMEOUT_S = 5.0
"""A process that cannot store its greeting, as in a read-only backend, serves after this time."""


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
            spaces, has_keys, is_beside_keys = await asyncio.to_thread(_open_spaces, settings)
            break
        except TakenOver as error:
            raise StartError(
                f"a cluster has attached databases of {settings.cluster!r} at {settings.backend_url}",
                "attach the others to it too, or pass another --cluster name to start without keys",
            ) from error
        except BelowFloor as error:
            raise StartError(
                f"cannot use the backend at {settings.backend_url}: {error}; nothing was changed",
                "if its processes run the previous release, run `comity upgrade finalize` at one; otherwise "
                "stop them all, back it up, and run `comity upgrade backend` with the same COMITY_BACKEND "
                "and COMITY_CLUSTER; see `comity manual reference/earlier-releases`",
            ) from error
        except EngineError as error:
            if isinstance(error, NoConnectionLeft):  # In a rolling deploy, another process will free some.
                deadline_s = time.monotonic() + START_TIMEOUT_S
            elif isinstance(error, Rejected) or time.monotonic() >= deadline_s:
                raise StartError(f"cannot use the backend at {settings.backend_url}: {error}") from error
            if reported != (reported := str(error)):
                log("waiting for the backend", reason=reported)
        await asyncio.sleep(RETRY_S)
    log("backend opened", url=settings.backend_url, cluster=settings.cluster, has_keys=has_keys)
    if is_beside_keys:
        log(
            "backend has other keys",
            reason=f"the databases of {settings.cluster!r} are empty, but the backend has other keys",
            remedy="if you expected keys, compare --cluster with the list of `comity keyspace stored`",
        )
    if settings.secrets and not settings.audit:
        log("no audit log", remedy="pass --audit with a directory that outlives this process, or with none")
    first = catalogue_of(spaces, settings.backend_url, settings.node, with_outside(())[0])
    return replace(
        config,
        host_name=socket.gethostname(),
        backend_catalogue=catalogue.encode(replace(first, settings=settings.runtime_settings)),
    )


async def wait_for_greeting(exchange: Exchange) -> None:
    """Wait until the other processes send their messages to this one, or have had their time to confirm."""
    deadline_s = time.monotonic() + GREETING_TIMEOUT_S
    while exchange.is_greeting and time.monotonic() < deadline_s:
        await asyncio.sleep(0.01)


def _open_spaces(settings: ServerConfig) -> tuple[dict[str, Description], bool, bool]:
    """Return the result of `open_spaces`, whether any database has keys, and whether only other rows do."""
    count = int(settings.set.get("databases", SETTINGS["databases"].default))
    with closing(connect(settings.backend, trusted=True)) as engine:
        spaces = open_spaces(engine, settings.cluster, count)
        if any(engine.scan(Space(name, 0), VALUES, end_of(VALUES), 1) for name in spaces):
            return spaces, True, False
        return spaces, False, is_attachable(engine) and any(each.has_keys for each in survey(engine))
