"""The check that a cluster keeps a key on which a lock, a replicated object or a decision log depends.

It performs no I/O: the generators yield commands, and are sent the reply or thrown the error.
"""

import json
import re
from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any

from comity.formats.calls import Argument, Command, CommandError
from comity.formats.keyspace_names import database_keyspace, is_database_keyspace

type _Steps[T] = Generator[Command, Any, T]


class UnsuitableKeyspaceError(ValueError):
    """A keyspace may lose or evict a key, or does not run scripts."""


class UnknownDurabilityError(CommandError):
    """A keyspace's backend cannot be inspected now. Its code is TRYAGAIN, as in any other outage."""


async def require_safe_keyspace(
    execute: Callable[..., Awaitable[Any]], key: str, *, has_ttl: bool, accept_lost_writes: bool
) -> None:
    """Run `check_keyspace` through `execute`, and also require that the default level is linearizable."""
    steps = check_keyspace(key, has_ttl=has_ttl, accept_lost_writes=accept_lost_writes)
    try:
        command = next(steps)
        while True:
            try:
                reply = await execute(*command)
            except Exception as error:  # noqa: BLE001 - the check raises it again, or does without
                command = steps.throw(error)
            else:
                command = steps.send(reply)
    except StopIteration as end:
        level = end.value
    if level not in (None, "linearizable"):
        raise UnsuitableKeyspaceError(f"the keyspace of {key!r} is {level}; use a linearizable one")


def check_keyspace(
    key: str, *, has_ttl: bool = False, accept_lost_writes: bool = False
) -> _Steps[str | None]:
    """Raise `UnsuitableKeyspaceError` for the keyspace of `key`, or return its default consistency level.

    What the user's ACL hides is not checked, and a hidden level is None. `accept_lost_writes` waives the
    durability of an external backend. Without it, an outage there raises `UnknownDurabilityError`.
    """
    levels = {text(row[0]): text(row[2]) for row in (yield from _ask("KEYSPACE", "LIST")) or ()}
    if not levels:
        return None
    name = yield from _keyspace_of(key, list(levels))
    model = name if name in levels else "default"  # The first write creates a database.
    if explained := (yield from _ask("KEYSPACE", "EXPLAIN", model, "JSON")):
        guarantees = json.loads(explained)
        if guarantees["loss"]["possible"]:
            _check_loss(name, guarantees, accept_lost_writes)
        if "EVAL" not in guarantees["commands"]["possible"]:
            raise UnsuitableKeyspaceError(
                f"keyspace {name!r} uses {guarantees['replication']}; use one that runs scripts, such as raft"
            )
    policy = yield from _eviction_policy(name)
    if policy.startswith("allkeys") or (has_ttl and policy.startswith("volatile")):
        raise UnsuitableKeyspaceError(
            f"keyspace {name!r} has the policy {policy}; use one that does not evict"
        )
    return levels[model]


def text(value: bytes | str) -> str:
    """Return a string of a reply, whether or not the client has decoded it."""
    return value.decode() if isinstance(value, bytes) else value


def pairs(reply: Any) -> dict[str, str]:
    """Return a map reply, which RESP2 sends as a flat array."""
    items = reply.items() if isinstance(reply, Mapping) else zip(reply[::2], reply[1::2], strict=True)
    return {text(name): text(value) for name, value in items}


def _check_loss(name: str, guarantees: dict[str, Any], is_accepted: bool) -> None:
    risk, reason = f"keyspace {name!r} can lose acknowledged writes", guarantees["loss"]["text"]
    if guarantees["replication"] != "engine":  # Such a mode is not linearizable even without a failure.
        raise UnsuitableKeyspaceError(f"{risk}; use a raft keyspace. In its present mode, {reason}")
    if is_accepted:
        return
    if "engine" not in guarantees:  # That field holds the findings of the inspection.
        raise UnknownDurabilityError(f"TRYAGAIN the durability of keyspace {name!r} is {reason}")
    raise UnsuitableKeyspaceError(
        f"{risk}. At risk in its backend: {reason}. "
        "Change the backend's configuration, or pass accept_lost_writes=True"
    )


def _keyspace_of(key: str, names: list[str]) -> _Steps[str]:
    selected = re.search(r"\bdb=(\d+)", text((yield from _ask("CLIENT", "INFO")) or ""))
    database = int(selected[1]) if selected else 0
    prefix, colon, _ = key.partition(":")
    if colon and not database and prefix != "default" and prefix in names:
        return prefix
    usual = database_keyspace(database)
    if numbered := list(filter(is_database_keyspace, names)):  # SWAPDB may have exchanged them.
        for name in sorted(["default", *numbered], key=lambda each: each != usual):
            info = yield from _ask("KEYSPACE", "INFO", name)
            if info and json.loads(info)["database"] == database:
                return name
    return usual


def _eviction_policy(name: str) -> _Steps[str]:
    setting = "maxmemory-policy" if name == "default" else f"{name}:maxmemory-policy"
    for policy in pairs((yield from _ask("CONFIG", "GET", setting)) or ()).values():
        return policy
    return (yield from _eviction_policy("default")) if is_database_keyspace(name) else ""


def _ask(*command: Argument) -> _Steps[Any]:
    """Return the reply, or None if the user may not run the command."""
    try:
        return (yield command)
    except Exception as error:
        if getattr(error, "prefix", None) != "NOPERM" and type(error).__name__ != "NoPermissionError":
            raise
        return None
