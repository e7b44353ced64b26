"""What is written to a disk, so that only who has the key reads it.

Values are sealed with AES-GCM, and with them where they belong: none can be put in the place of another.
Names of keys are hidden so that the same name is always the same bytes (AES-SIV), for they are looked up.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESSIV

SEALED = 0xC1
"""The first byte of what is sealed: none that msgpack ever writes."""
KEY_BYTES, START_BYTES, COUNTER_BYTES = 32, 8, 4
MOST_KEYS = 255
"""Their number is one byte."""
_HEAD = 2 + START_BYTES + COUNTER_BYTES


class WrongKeyError(ValueError):
    """What is there was sealed with a key that is not known, or was changed."""


class Cipher:
    """Seals and opens. keys: those for values, by number; the highest seals. start: bytes that no other
    cipher with these keys had, which make each sealing different."""

    def __init__(self, keys: Mapping[int, bytes], names: bytes, start: bytes) -> None:
        self._names = AESSIV(names)
        self._start = start
        self._count = count()
        self.take(keys)

    def take(self, keys: Mapping[int, bytes]) -> None:
        """Seal with a newer key from now on."""
        self._keys = {number: AESGCM(key) for number, key in keys.items()}
        self._newest = max(keys)

    def seal(self, data: bytes, place: bytes = b"") -> bytes:
        """Only who has the key can read it, and only at that place."""
        rounds, number = divmod(next(self._count), 1 << 8 * COUNTER_BYTES)
        nonce = (self._start_of(rounds) if rounds else self._start) + number.to_bytes(COUNTER_BYTES, "big")
        newest = self._newest  # Another thread may have it changed meanwhile.
        return bytes((SEALED, newest)) + nonce + self._keys[newest].encrypt(nonce, data, place)

    def _start_of(self, rounds: int) -> bytes:
        """As good as drawn, once all numbers were used."""
        return blake2b(self._start + rounds.to_bytes(8, "big"), digest_size=START_BYTES).digest()

    def open(self, data: bytes, place: bytes = b"") -> bytes:
        """The inverse. Raises `WrongKeyError`."""
        key = self._keys.get(data[1]) if len(data) > _HEAD and data[0] == SEALED else None
        if key is None:
            raise WrongKeyError("the data was encrypted with an unknown key")
        try:
            return key.decrypt(data[2:_HEAD], data[_HEAD:], place)
        except InvalidTag:
            raise WrongKeyError("the data was modified, or encrypted with a different key") from None

    def hide(self, name: bytes) -> bytes:
        """A name of which only its length can be told, and whether it is the same as another."""
        return self._names.encrypt(name, None) if name else b""

    def reveal(self, hidden: bytes) -> bytes:
        """The inverse. Raises `WrongKeyError`."""
        try:
            return self._names.decrypt(hidden, None) if hidden else b""
        except InvalidTag:
            raise WrongKeyError("the key name was encrypted with a different key") from None
