"""Lets a tool on a node's machine reach that node's cluster, with the addresses and the CA of its settings.

The settings hold no login. A node's certificate is not one, because reading it would then give admin rights.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from comity.ops.login import Login, login_in
from comity.ops.profile import read_profile

if TYPE_CHECKING:
    from comity.server.config import ServerConfig

INSTALLED_CONFIG = "/etc/comity.toml"


def own_config() -> str | None:
    """Return the settings file of this machine's node, or None if this user can read none."""
    path = os.environ.get("COMITY_CONFIG") or INSTALLED_CONFIG
    return path if os.path.isfile(path) and os.access(path, os.R_OK) else None


def own_settings() -> ServerConfig | None:
    """Return the settings in `own_config`, or None if there are no valid ones."""
    if (path := own_config()) is None:
        return None
    from comity.server.config import load
    from comity.server.errors import StartError

    try:
        settings = load(path, {})
        settings.membership()
    except StartError:
        return None
    return settings


def redis_addresses(settings: ServerConfig) -> list[str]:
    """Return the Redis addresses that a node's settings name, beginning with its own."""
    listed = (member.redis for member in settings.membership())
    return list(dict.fromkeys(filter(None, (settings.redis, *listed))))


def ca_of(settings: ServerConfig | None) -> str:
    """Return the path of the CA certificate of a node that requires TLS, or else ""."""
    if settings is None or not settings.secrets or settings.tls != "on":
        return ""
    from comity.server.tls import CA_CERTIFICATE_FILE

    path = os.path.abspath(os.path.join(settings.secrets, CA_CERTIFICATE_FILE))
    return path if os.access(path, os.R_OK) else ""


def url_for_node(url: str, addresses: Sequence[str], settings: ServerConfig | None) -> str:
    """Return the URL with which a tool reaches the cluster of a node, and set COMITY_CA if that needs it.

    `url` is the tool's --url, which comes first. `addresses` are those that the node knows. The profile is
    used only if it has one of them. Raises `ValueError` for an invalid URL or profile.
    """
    ca = ca_of(settings)
    if url.strip() or not addresses:
        if ca and url.strip().startswith(("rediss://", "valkeys://")):
            given, hosts = login_in(url)
            if not given.ca and set(hosts.split(",")) & set(addresses):
                os.environ["COMITY_CA"] = ca
        return url
    login = Login(secure=bool(ca), ca=ca)
    if (saved := read_profile()) and set(saved[1]) & set(addresses):
        login, addresses = saved
    if login.ca:
        os.environ["COMITY_CA"] = login.ca
    return login.url(",".join(addresses))
