"""Finds the cluster to connect to, for both the command line and `comity.connect`."""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from comity.ops.login import Login, login_in, parse_url_option
from comity.ops.own_node import ca_of, own_settings, redis_addresses
from comity.ops.profile import has_profile, profile_path, read_profile

DEFAULT_NODES = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
"""The default Redis addresses of `comity up`."""
DEFAULT_DATA_DIR = Path("comity-data")
"""The default --data of `comity up`."""


class FoundCluster(NamedTuple):
    """A cluster's Redis addresses as HOST:PORT, and how to use them. The default addresses have no login."""

    addresses: list[str]
    login: Login | None = None
    database: int = 0
    notice: str = ""
    """What a command tells its user about this choice, or "" if the choice is obvious."""


def find_cluster(url: str, source: str = "--url") -> FoundCluster:
    """Return the cluster at `url`. Without one, return the first of: the cluster of `comity up` in the
    default data directory; the profile's cluster; that of this machine's node, if it requires TLS; the
    default addresses.

    This makes no connection, and changes nothing in the process. Raise `ValueError` for an unusable profile,
    and for an invalid URL, which the message calls `source`.
    """
    if url := url.strip():
        has_scheme = "://" in url
        return _with_own_ca(_with_saved_login(_cluster_at(url, source), has_scheme), has_scheme)
    if local := _cluster_of_up(source):
        return local
    if saved := read_profile():
        login, addresses = saved
        return FoundCluster(addresses, login, 0, f"using {','.join(addresses)} from {profile_path()}")
    return _cluster_of_own_node() or FoundCluster(list(DEFAULT_NODES))


def is_profile_hidden() -> bool:
    """Return whether a cluster of `comity up` in this directory takes precedence over the profile."""
    local = _cluster_of_up("")
    return local is not None and not (local.login and not local.login.secure and local.login.password)


def _cluster_at(url: str, source: str, ca: str = "") -> FoundCluster:
    database = parse_url_option(url, source).database
    login, hosts = login_in(url, ca)
    return FoundCluster(hosts.split(","), login, database)


def _cluster_of_up(source: str) -> FoundCluster | None:
    """A stopped cluster counts too. Otherwise a command that was meant for it would go to the profile's."""
    if not os.path.exists(DEFAULT_DATA_DIR):
        return None
    from comity.ops.local.data_dir import PROBE_PASSWORD, URL, supervisor_pid, url_and_ca_of

    url, ca = url_and_ca_of(DEFAULT_DATA_DIR) if supervisor_pid(DEFAULT_DATA_DIR) else ("", "")
    if url:
        found, is_closed = _cluster_at(url, source, ca), os.path.exists(DEFAULT_DATA_DIR / PROBE_PASSWORD)
        return _with_saved_login(found, has_scheme=True) if is_closed else found
    if not os.path.exists(DEFAULT_DATA_DIR / URL):
        return None
    notices = []
    if has_profile():
        notices.append(
            f"ignoring {profile_path()}, because ./{DEFAULT_DATA_DIR} holds a cluster of `comity up`"
        )
    if DEFAULT_NODES[0] not in url_and_ca_of(DEFAULT_DATA_DIR)[0]:
        notices.append(f"the cluster in ./{DEFAULT_DATA_DIR} is stopped; using {','.join(DEFAULT_NODES)}")
    return FoundCluster(list(DEFAULT_NODES), notice="; ".join(notices))


def _with_saved_login(found: FoundCluster, has_scheme: bool) -> FoundCluster:
    """Add the profile's login to a URL that has nothing but addresses from the profile."""
    given = found.login
    if given is None or given.password or given.options:
        return found
    with suppress(ValueError):  # The profile may be that of another cluster.
        if saved := read_profile():
            login, addresses = saved
            if set(found.addresses) <= set(addresses) and (given.secure == login.secure or not has_scheme):
                return found._replace(login=login)
    return found


def _cluster_of_own_node() -> FoundCluster | None:
    if (settings := own_settings()) and (ca := ca_of(settings)):
        return FoundCluster(redis_addresses(settings), Login(secure=True, ca=ca))
    return None


def _with_own_ca(found: FoundCluster, has_scheme: bool) -> FoundCluster:
    """Add the CA of this machine's node to a URL that has none, and names a node of its cluster."""
    given = found.login
    if given is None or (given.ca if given.secure else has_scheme):
        return found
    own = _cluster_of_own_node()
    if own is None or own.login is None or not set(found.addresses) & set(own.addresses):
        return found
    return found._replace(login=given._replace(secure=True, ca=own.login.ca))
