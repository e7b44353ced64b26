"""The shared secret with which the nodes of a cluster authenticate each other in the peer handshake.

The metadata group's first leader generates it and commits it to the log, and every member saves it in its
data directory. Alternatively the settings name a key file, and then peers without the key are always
rejected.

An encrypted directory has the key encrypted with its data keys.
"""

import os
from base64 import b64decode, b64encode
from pathlib import Path

from comity.parsing import MAX_KEY_BYTES, read_utf8
from comity.security.ciphers import Cipher, WrongKeyError
from comity.server.errors import SettingsError
from comity.system.files import replace_file

KEY_FILE_NAME = "cluster.key"
MIN_KEY_LENGTH = 32
ENCRYPTED_PREFIX = "§encrypted ".encode()
"""It is not ASCII, so no release takes an encrypted file for a key."""


class ClusterKeyFile:
    """A node's copy of the cluster key. `text` is empty until the key is known."""

    def __init__(self, file: str = "") -> None:
        self.is_from_settings = bool(file)
        """Whether the key comes from a file named in the settings, and so never changes and is never sent to
        other nodes.
        """
        self.text = _from_settings(file) if file else ""
        self.path = ""
        """The file in which a key received from the cluster is saved; "" if it is not saved."""
        self._cipher: Cipher | None = None
        self._is_encrypted = False

    def use_directory(self, directory: str, cipher: Cipher | None = None) -> None:
        """Load the key from a data directory and save it there from now on, unless the settings
        name a file. `cipher` is that of an encrypted directory.
        """
        if not self.is_from_settings:
            self.path, self._cipher = os.path.join(directory, KEY_FILE_NAME), cipher
            self.text = self._read()

    def _read(self) -> str:
        """Return the saved key, or "" if it is missing or damaged. The metadata log supplies it again."""
        try:
            stored = Path(self.path).read_bytes()
            self._is_encrypted = stored.startswith(ENCRYPTED_PREFIX)
            if self._is_encrypted and self._cipher is not None:
                encrypted = b64decode(stored.removeprefix(ENCRYPTED_PREFIX))
                stored = self._cipher.decrypt(encrypted, KEY_FILE_NAME.encode())
            text = stored.decode("ascii").strip()
        except OSError, ValueError, WrongKeyError:
            return ""
        return text if len(text) >= MIN_KEY_LENGTH else ""

    @property
    def key(self) -> bytes:
        """The key as bytes, for the challenge-response authentication in the peer handshake."""
        return self.text.encode()

    def holds(self, text: str) -> bool:
        """Return whether this key is already saved as `write` would save it."""
        return self.text == text and self._is_encrypted == (self._cipher is not None)

    def write(self, text: str) -> None:
        """Save the key durably, readable only by this user. Raises `OSError`."""
        stored, cipher = f"{text}\n".encode("ascii"), self._cipher
        if cipher is not None:
            stored = ENCRYPTED_PREFIX + b64encode(cipher.encrypt(stored, KEY_FILE_NAME.encode())) + b"\n"
        replace_file(self.path, stored)
        self._is_encrypted = cipher is not None


def _from_settings(file: str) -> str:
    try:
        text = read_utf8(file, MAX_KEY_BYTES, allow_binary=True).decode("ascii", "replace").strip()
    except OSError as error:
        raise SettingsError(f"cluster key file {file} cannot be read: {error.strerror}") from error
    if not text.isascii():
        raise SettingsError(
            f"cluster key file {file} cannot be read: it is not ASCII text",
            "if it comes from an encrypted data directory, use `comity encryption-keys cluster-key` instead",
        )
    if len(text) < MIN_KEY_LENGTH:
        raise SettingsError(
            f"cluster key file {file} has {len(text)} characters; the minimum is {MIN_KEY_LENGTH}",
            f"generate one with: openssl rand -hex 32 > {file}",
        )
    return text
