"""The two hidden hashes from which a cluster knows the fronts of an etcd store. Both have names by URL.

A front keeps its field under `stores.fronts_key` from expiring for as long as it serves. Its field in the
roster stays until it is stopped on purpose, or forgotten. So a front that is only in the roster is down. No
backup or standby copies hidden keys, so a cluster never expects the fronts of another.
"""

from functools import cache

from comity.store.state.probe_keys import make_probe_key

REGISTER_INTERVAL_S, REGISTRATION_S = 5, 20
"""How often a front renews its field, and after how long that expires."""
UNATTENDED = b"unattended"
"""A field of the roster while the operator wants no front. The next front removes it."""
ID_SUFFIX = b"id-suffix"
"""The field of the roster that tells the store's ID from those of the cluster's other stores."""


@cache
def roster_key(keyspace: str) -> bytes:
    """Return the key of the hash with the fronts that should serve a store."""
    return make_probe_key(f"{keyspace}:roster".encode())


def is_front(field: bytes) -> bool:
    """Return whether a field of the roster is the URL of a front."""
    return field not in (UNATTENDED, ID_SUFFIX)
