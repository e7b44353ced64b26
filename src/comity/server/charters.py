"""Reads the files of Byzantine keyspaces: charters and private signing keys.

A charter (NAME.charter) lists a keyspace's replicas and clients with their public keys. The key files are
node-N.key, client-NAME.key and operator.key.
"""

from pathlib import Path

from comity.parsing import MAX_KEY_BYTES, MAX_LIST_FILE_BYTES, read_json, read_utf8
from comity.protocols.byzantine.charter import (
    Charter,
    CharterError,
    read_charters,
    read_secret,
    write_charters,
)
from comity.protocols.byzantine.signatures import public_key_of
from comity.server.errors import SettingsError


def read_charter_file(path: Path) -> list[Charter]:
    """Read all versions of a charter from a file. Raises `SettingsError`."""
    try:
        return read_charters(read_json(path, MAX_LIST_FILE_BYTES))
    except (OSError, CharterError) as error:
        raise _unusable(path, error) from None


def read_signing_key_file(path: Path) -> bytes:
    """Read a private signing key from a file. Raises `SettingsError`."""
    try:
        return read_secret(read_utf8(path, MAX_KEY_BYTES))
    except (OSError, CharterError) as error:
        raise _unusable(path, error) from None


def _unusable(path: Path, error: Exception) -> SettingsError:
    return SettingsError(f"{path}: {getattr(error, 'strerror', error)}", "see `comity charter --help`")


def charters_in(directory: Path, node: int) -> tuple[tuple[bytes, ...], bytes]:
    """Return the encoded charters (signed member lists of Byzantine keyspaces) in a directory, and this
    node's signing key.

    The key is required if the newest version of a charter lists the node. Otherwise it is empty unless its
    file exists. Raises `SettingsError`.
    """
    found = [read_charter_file(path) for path in sorted(directory.glob("*.charter"))]
    if not found:
        raise SettingsError(
            f"charters: found no charter in {directory}", "create one with `comity charter create`"
        )
    path = directory / f"node-{node}.key"
    named = [versions[-1] for versions in found if node in versions[-1].replicas]
    secret = read_signing_key_file(path) if named or path.exists() else b""
    for charter in named:
        if charter.replicas[node].key != public_key_of(secret):
            raise SettingsError(
                f"{path} does not match the key of node {node} in the charter of {charter.name}"
            )
    return tuple(map(write_charters, found)), secret
