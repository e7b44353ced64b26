"""Ciphers for encryption at rest.

Values use AES-GCM with their location as associated data, so that one cannot be swapped for another. Key
names use the deterministic AES-SIV, because they must be looked up.
"""

from collections.abc import Mapping
from hashlib import blake2b
from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESSIV

ENCRYPTED_MARKER = 0xC1
"""The first byte of encrypted data. msgpack never writes this byte."""
KEY_BYTES, NONCE_PREFIX_BYTES, COUNTER_BYTES = 32, 8, 4
MAX_KEYS = 255
"""The limit on data keys, whose ID is stored in one byte."""
_HEADER_BYTES = 2 + NONCE_PREFIX_BYTES + COUNTER_BYTES


class WrongKeyError(ValueError):
    """The data was encrypted with an unknown key, or was modified."""


class Cipher:
    """Encrypts and decrypts values and key names.

    `keys` maps key IDs to the encryption keys for values; new data uses the highest ID. `names` is the
    encryption key for key names. `start` is the nonce prefix, which must be unique among all ciphers that use
    these keys.
    """

    def __init__(self, keys: Mapping[int, bytes], names: bytes, start: bytes) -> None:
        self._name_cipher = AESSIV(names)
        self._first_nonce_prefix = start
        self._nonce_counter = count()
        self.set_keys(keys)

    def set_keys(self, keys: Mapping[int, bytes]) -> None:
        """Replace the value keys. The one with the highest ID encrypts from now on."""
        self._keys = {number: AESGCM(key) for number, key in keys.items()}
        self._newest_key_id = max(keys)

    def encrypt(self, data: bytes, place: bytes = b"") -> bytes:
        """Encrypt `data`, bound to the location `place` as associated data."""
        rounds, number = divmod(next(self._nonce_counter), 1 << 8 * COUNTER_BYTES)
        nonce = (self._nonce_prefix(rounds) if rounds else self._first_nonce_prefix) + number.to_bytes(
            COUNTER_BYTES, "big"
        )
        newest = self._newest_key_id  # Read once, because another thread may rotate the keys.
        return bytes((ENCRYPTED_MARKER, newest)) + nonce + self._keys[newest].encrypt(nonce, data, place)

    def _nonce_prefix(self, rounds: int) -> bytes:
        """Derive a new nonce prefix after the counter has wrapped `rounds` times."""
        return blake2b(
            self._first_nonce_prefix + rounds.to_bytes(8, "big"), digest_size=NONCE_PREFIX_BYTES
        ).digest()

    def decrypt(self, data: bytes, place: bytes = b"") -> bytes:
        """Decrypt and authenticate data that was encrypted for `place`. Raises `WrongKeyError`."""
        key = self._keys.get(data[1]) if len(data) > _HEADER_BYTES and data[0] == ENCRYPTED_MARKER else None
        if key is None:
            raise WrongKeyError("the data was encrypted with an unknown key")
        try:
            return key.decrypt(data[2:_HEADER_BYTES], data[_HEADER_BYTES:], place)
        except InvalidTag:
            raise WrongKeyError("the data was modified, or encrypted with a different key") from None

    def encrypt_name(self, name: bytes) -> bytes:
        """Encrypt a key name deterministically. The result reveals only its length and which names
        are equal.
        """
        return self._name_cipher.encrypt(name, None) if name else b""

    def decrypt_name(self, hidden: bytes) -> bytes:
        """Decrypt a key name. Raises `WrongKeyError`."""
        try:
            return self._name_cipher.decrypt(hidden, None) if hidden else b""
        except InvalidTag:
            raise WrongKeyError("the key name was encrypted with a different key") from None
