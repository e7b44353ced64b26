"""`comity.connect` and `comity.async_connect`: clients for the cluster that the command line would use."""

import os
from typing import Any

from comity.client import AsyncClient, Client
from comity.ops.cluster_lookup import find_cluster
from comity.ops.login import Login

_LOGIN_KEYWORDS = frozenset({"username", "password", "credential_provider"})
_ADDRESS_KEYWORDS = ("host", "port", "nodes", "unix_socket_path", "connection_pool", "redis_connect_func")


def connect(url: str | None = None, **given: Any) -> Client:
    """Return a `Client` for the cluster that the `comity` command would use.

    That is the first of: `url`, which is written like --url; COMITY_URL; the cluster that `comity up` is
    running in ./comity-data, with its admin login if it is secure; the profile that `comity login` saved;
    ports 7001 to 7003 of 127.0.0.1.

    COMITY_CA names the CA certificate for a `rediss://` URL. The client connects at its first command.

    Other keywords go to `Client`, and override the database, login and options that were found. Raises
    `ValueError` for an invalid URL or profile, and for a keyword that sets the address or TLS.
    """
    return Client(**_keywords(url, given))


def async_connect(url: str | None = None, **given: Any) -> AsyncClient:
    """Return an `AsyncClient` for the cluster that the `comity` command would use. See `comity.connect`."""
    keywords = _keywords(url, given)
    if check := keywords.get("redis_connect_func"):
        keywords["redis_connect_func"] = check.for_asyncio
    return AsyncClient(**keywords)


def _keywords(url: object, given: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(url, str | None):
        raise ValueError("url must be a string, such as 'localhost:7001' or 'redis://one:7001,two:7001'")
    for name in given:
        if name in (*_ADDRESS_KEYWORDS, "trust") or name.startswith("ssl"):
            example = "rediss://HOST:PORT?ssl_ca_certs=ca.crt" if "ssl" in name else "redis://HOST:PORT"
            raise ValueError(
                f"{name} cannot be combined with finding the cluster; pass a URL such as {example!r}, "
                "or use comity.Client or comity.AsyncClient"
            )
    unset = {name for name in (*_LOGIN_KEYWORDS, "db") if given.get(name) is None}
    given = {name: value for name, value in given.items() if name not in unset}
    if url and url.strip():
        found = find_cluster(url, "the URL")
    else:
        found = find_cluster(os.environ.get("COMITY_URL", ""), "COMITY_URL")
    login = found.login or Login()
    if given.keys() & _LOGIN_KEYWORDS:  # One user's password is not sent for another.
        login = login._replace(user="", password="")
    keywords = {"nodes": found.addresses, "db": found.database, **login.for_redis, **login.connection_options}
    return keywords | given
