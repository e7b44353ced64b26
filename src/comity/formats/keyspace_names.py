"""The names of replication groups, and of the keyspaces that store numbered databases.

Database N is stored in the keyspace `:dbN`. No key can select that keyspace, because a key's keyspace is the
text before its first colon, and no other keyspace can have that name.
"""

import re

STORE_SUFFIX = b":map"
"""Follows the name of a keyspace in the key of its etcd store."""
_DATABASE_NAME = re.compile(r":db([1-9][0-9]{0,8})")


def database_keyspace(database: int) -> str:
    """Return the name of the keyspace that stores a database until SWAPDB exchanges it for another."""
    return f":db{database}" if database else "default"


def number_in_name(keyspace: str) -> int:
    """Return N for the keyspace `:dbN`, and 0 for any other keyspace."""
    match = _DATABASE_NAME.fullmatch(keyspace)
    return int(match[1]) if match else 0


def is_database_keyspace(keyspace: str) -> bool:
    """Return whether a keyspace name has the form `:dbN`."""
    return number_in_name(keyspace) > 0


def keyspace_of_group(group: str) -> str:
    """Return the keyspace of a group: `orders` for `orders:24`, and `:db1` for `:db1:24`."""
    return group[:1] + group[1:].partition(":")[0]


def key_prefix(keyspace: str) -> bytes:
    """Return the text with which all keys of a keyspace begin. Only named keyspaces have one."""
    if keyspace == "default" or is_database_keyspace(keyspace):
        return b""
    return keyspace.encode(errors="surrogateescape") + b":"


def store_key(keyspace: str) -> bytes:
    """Return the key of the revisioned map that holds a keyspace's etcd store."""
    return keyspace.encode(errors="surrogateescape") + STORE_SUFFIX


def label_of(keyspace: str, database: int) -> str:
    """Return how to call a keyspace in text for people: by its database's number, or else by its name."""
    return f"database {database}" if database or is_database_keyspace(keyspace) else keyspace
