"""Encryption at rest, as a wrapper around another engine, which sees only sizes and ordering.

Values are encrypted. In an engine key, only the client's key name is encrypted; the prefix with its hash or
expiry time stays in plain text so that scans work. Rows that share this prefix are sorted by name after
decryption. There are few of them, unless many keys expire in the same millisecond.

The RocksDB wheel has no encrypted environment, and an encrypting file system is not always available. Values
use AES-GCM, bound to their storage key, and key names use deterministic AES-SIV so that lookups work.
Encrypted tables do not compress. Encrypting the hashes would give each node a different key order, and
encrypting files by offset would reuse a key stream after a torn write.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from typing import Protocol

from comity.store.engines import Engine, EngineView, layout

_FAMILIES_WITH_KEY_NAMES = frozenset({layout.FAMILY_CELLS, layout.FAMILY_EXPIRY, layout.FAMILY_FIELDS})
"""The kinds of engine record (key families) whose engine keys end with a client's key name."""
_PLAIN_BYTES = layout.PREFIX_BYTES + 1 + 8
"""The number of leading bytes of such an engine key that stay in plain text."""
MIN_CACHED_ROWS = 256
"""If more rows than this share a plain-text prefix, their sorted order is cached until the next write."""

Row = tuple[bytes, bytes]
"""An engine record, as (key, value)."""


class RowCipher(Protocol):
    """The cipher operations that the engine needs; see `security.ciphers.Cipher`."""

    def encrypt(self, data: bytes, place: bytes = b"") -> bytes:
        """Encrypt and authenticate `data`, with `place` as associated data."""

    def decrypt(self, data: bytes, place: bytes = b"") -> bytes:
        """Decrypt and verify the output of `encrypt`."""

    def encrypt_name(self, name: bytes) -> bytes:
        """Encrypt a key name deterministically, so that it can be looked up."""

    def decrypt_name(self, hidden: bytes) -> bytes:
        """Decrypt the output of `encrypt_name`."""


class EncryptedView:
    """A decrypting view of an underlying engine or engine view."""

    def __init__(self, view: EngineView, cipher: RowCipher) -> None:
        self._view = view
        self._cipher = cipher
        self._writes = 0
        """A write counter that invalidates the cached order, since another thread may write during a scan."""
        self._sorted_rows_cache: tuple[int, bytes, list[Row]] = (0, b"", [])

    def get(self, key: bytes) -> bytes | None:
        """Return the decrypted value of a key, or None."""
        place = _encrypt_key(self._cipher, key)
        found = self._view.get(place)
        return None if found is None else self._cipher.decrypt(found, place)

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the decrypted (key, value) pairs with start <= key < end, in plain-text byte order."""
        return self.scan_with(self._view.scan, start, end)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[Row]:
        return self.scan_with(partial(self._view.scan_bounded, fills_cache=fills_cache), start, end)

    def scan_with(
        self, scan: Callable[[bytes, bytes], Iterator[Row]], start: bytes, end: bytes
    ) -> Iterator[Row]:
        """Like `scan`, given the function that reads the encrypted rows."""
        at_start, stop, writes = start[:_PLAIN_BYTES], end, self._writes
        start_of = at_start if _has_key_name(start) else start
        if _has_key_name(end):
            stop = (int.from_bytes(end[:_PLAIN_BYTES], "big") + 1).to_bytes(_PLAIN_BYTES, "big")
        seen, place_of_many, many = self._sorted_rows_cache
        if place_of_many and (seen, place_of_many) == (writes, at_start):
            for row in many:  # An earlier scan already sorted these rows.
                if start <= row[0] < end:
                    yield row[0], self._cipher.decrypt(row[1], _encrypt_key(self._cipher, row[0]))
            start_of = (int.from_bytes(at_start, "big") + 1).to_bytes(_PLAIN_BYTES, "big")
        decrypt, reveal = self._cipher.decrypt, self._cipher.decrypt_name
        stored = scan(start_of, stop)
        following = next(stored, None)
        while following is not None:
            place, value = following
            shown, following = place[:_PLAIN_BYTES], next(stored, None)
            if following is None or following[0][:_PLAIN_BYTES] != shown or not _has_key_name(following[0]):
                key = shown + reveal(place[_PLAIN_BYTES:]) if _has_key_name(place) else place
                if start <= key < end:
                    yield key, decrypt(value, place)
                continue
            together = [(place, value)]
            while following is not None and following[0].startswith(shown):
                together.append(following)
                following = next(stored, None)
            yield from self._decrypt_sorted(together, start, end, writes)

    def _decrypt_sorted(self, together: list[Row], start: bytes, end: bytes, writes: int) -> Iterator[Row]:
        """Decrypt rows that share a plain-text prefix, and yield those in [start, end) in key order. If there
        are many, cache their order under the write count `writes`.
        """
        reveal, first = self._cipher.decrypt_name, together[0][0]
        # The row of the empty key has no encrypted name, and can share its prefix with rows that have one.
        found = sorted(
            (place[:_PLAIN_BYTES] + reveal(place[_PLAIN_BYTES:]) if _has_key_name(place) else place, value)
            for place, value in together
        )
        if len(found) > MIN_CACHED_ROWS:
            self._sorted_rows_cache = (writes, first[:_PLAIN_BYTES], found)
        for key, value in found:
            if start <= key < end:
                yield key, self._cipher.decrypt(value, _encrypt_key(self._cipher, key))

    def invalidate(self) -> None:
        """Invalidate the cached row order, because of a write."""
        self._writes += 1
        self._sorted_rows_cache = (0, b"", [])

    def close(self) -> None:
        self._view.close()


class EncryptedEngine:
    """An `Engine` that encrypts values and client key names before passing them to another engine."""

    def __init__(self, engine: Engine, cipher: RowCipher) -> None:
        self._engine = engine
        self._cipher = cipher
        self._live_view = EncryptedView(engine, cipher)

    def get(self, key: bytes) -> bytes | None:
        return self._live_view.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        places = [_encrypt_key(self._cipher, key) for key in keys]
        found = self._engine.get_many(places)
        read = self._cipher.decrypt
        return [
            None if value is None else read(value, place) for place, value in zip(places, found, strict=True)
        ]

    def write(
        self, puts: Iterable[tuple[bytes, bytes | None]], clear: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        """Encrypt and write `puts` after deleting the ranges in `clear`, whose bounds must not contain key
        names.
        """
        self._live_view.invalidate()
        self._engine.write(self._encrypt_puts(puts), clear)
        self._live_view.invalidate()

    def _encrypt_puts(
        self, puts: Iterable[tuple[bytes, bytes | None]]
    ) -> Iterator[tuple[bytes, bytes | None]]:
        # A key with a TTL has two records with its name.
        encrypt, hide = self._cipher.encrypt, cache(self._cipher.encrypt_name)
        for key, value in puts:
            place = key[:_PLAIN_BYTES] + hide(key[_PLAIN_BYTES:]) if _has_key_name(key) else key
            yield place, None if value is None else encrypt(value, place)

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        return self._live_view.scan(start, end)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[Row]:
        return self._live_view.scan_bounded(start, end, fills_cache)

    def scan_once(self, start: bytes, end: bytes) -> Iterator[Row]:
        return self._live_view.scan_with(self._engine.scan_once, start, end)

    def view(self) -> EncryptedView:
        return EncryptedView(self._engine.view(), self._cipher)

    def sync(self) -> None:
        self._engine.sync()

    def recover(self) -> None:
        self._engine.recover()

    def checkpoint(self, path: str) -> None:
        """Write an encrypted copy of the content to `path`."""
        self._engine.checkpoint(path)

    def close(self) -> None:
        self._engine.close()


def unordered_prefix(key: bytes) -> bytes:
    """Return the lowest stored key that a later row of a scan can have, given one row's stored key."""
    return key[:_PLAIN_BYTES] if _has_key_name(key) else key


def _has_key_name(key: bytes) -> bool:
    """Return True if an engine key contains a client's key name."""
    return len(key) > _PLAIN_BYTES and key[layout.PREFIX_BYTES] in _FAMILIES_WITH_KEY_NAMES


def _encrypt_key(cipher: RowCipher, key: bytes) -> bytes:
    """Return the key under which a row is stored in the underlying engine."""
    return key[:_PLAIN_BYTES] + cipher.encrypt_name(key[_PLAIN_BYTES:]) if _has_key_name(key) else key
