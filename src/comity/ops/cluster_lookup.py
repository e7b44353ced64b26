"""Finds the cluster to connect to, for both the command line and `comity.connect`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from comity.ops.login import Login, login_in, parse_url_option

DEFAULT_NODES = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
"""The default Redis addresses of `comity up`."""
DEFAULT_DATA_DIR = Path("comity-data")
"""The default --data of `comity up`."""


class FoundCluster(NamedTuple):
    """A cluster's Redis addresses as HOST:PORT, and how to use them. The default addresses have no login."""

    addresses: list[str]
    login: Login | None = None
    database: int = 0


def find_cluster(url: str, source: str = "--url") -> FoundCluster:
    """Return the cluster at `url`. Without one, return the cluster that `comity up` is running in the default
    data directory, or else the default addresses.

    This makes no connection, and changes nothing in the process. Raise `ValueError` for an invalid URL, which
    the message calls `source`.
    """
    url, ca = url.strip(), ""
    if not url and os.path.exists(DEFAULT_DATA_DIR):
        from comity.ops.local.data_dir import supervisor_pid, url_and_ca_of

        if supervisor_pid(DEFAULT_DATA_DIR):
            url, ca = url_and_ca_of(DEFAULT_DATA_DIR)
    if not url:
        return FoundCluster(list(DEFAULT_NODES))
    database = parse_url_option(url, source).database
    login, hosts = login_in(url, ca)
    return FoundCluster(hosts.split(","), login, database)
