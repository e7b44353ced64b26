"""Keeps a new node from starting open to everyone because one of its files was copied only in part.

A node that has data always starts, because a refusal would be an outage. The alert `open-access` covers it.
"""

import os
import re

from comity.security import users
from comity.security.rights import is_open
from comity.server.config import ServerConfig, is_externally_reachable, load, read_users_file
from comity.server.config_file import is_blank_file
from comity.server.disk.datadir import is_unused
from comity.server.errors import SettingsError
from comity.server.replacement import read_replacement
from comity.server.tls import USERS_FILE

_COPY_USERS = (
    "copy the file again from the directory that `comity init` created, or pass --insecure "
    "on a trusted network"
)


def check_first_start(settings: ServerConfig, file: str | None) -> None:
    """Raise `SettingsError` if a new node is less protected than its operator expects, or would get a
    keyspace whose name is a list. `file` is the path of its settings.
    """
    has_history = settings.engine != "memory" and (
        not is_unused(settings.data) or read_replacement(settings.data) is not None
    )
    if not has_history and any(re.search(r"[\s;]", each.strip()) for each in settings.keyspaces.split(",")):
        raise SettingsError(f"keyspaces is {settings.keyspaces!r}", "separate the names with commas")
    if settings.insecure or has_history:
        return
    if settings.secrets:
        _check_users(settings)
    elif file and is_blank_file(file) and settings == load(None, {"data": settings.data}, {}):
        # Only the file could have configured this node, as with the installed service.
        raise SettingsError(
            f"the file {file} is empty, so this would start a new cluster without TLS and users",
            "restore its settings, or pass --insecure on a trusted network",
        )


def _check_users(settings: ServerConfig) -> None:
    path = os.path.join(settings.secrets, USERS_FILE)
    found = {name: users.read(rules) for name, rules in read_users_file(path).items()}
    if b"default" not in found:
        problem = "has no line for the user default" if found else "defines no users"
        raise SettingsError(f"secrets: {path} {problem}, so clients would need no login", _COPY_USERS)
    if settings.joining:
        return  # It gets the cluster's users. The file may date from the cluster's migration to TLS.
    if not any(user.enabled and _may_run_commands(user) for user in found.values()):
        raise SettingsError(f"secrets: no user in {path} may run any command", _COPY_USERS)
    is_exposed = any(map(is_externally_reachable, filter(None, (settings.redis, settings.admin))))
    if is_exposed and is_open(found[b"default"]):
        raise SettingsError(
            f"secrets: {path} gives the user default access without a password",
            "change that line to `user default off`, or pass --insecure on a trusted network",
        )


def _may_run_commands(user: users.User) -> bool:
    return any(selector.allowed_commands() for selector in (user.root, *user.selectors))
