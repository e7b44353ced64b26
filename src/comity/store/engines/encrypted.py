"""An engine above another one, which sees nothing of what is written but how much it is, and in what order.

Rows are found by their places, so of a place only the name of a key is hidden. What lies before it stays: the
hash of the key, or when it expires. Several keys at one such place are few, but for keys that all expire in
the same millisecond; they come in the order of their names, as in any other engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from comity.store import layout
from comity.store.engines import Engine, EngineView

_HIDDEN = frozenset({layout.FAMILY_CELLS, layout.FAMILY_EXPIRY, layout.FAMILY_FIELDS})
"""Families whose places end with the name of a key,"""
_SHOWN = layout.PREFIX_BYTES + 1 + 8
"""behind so many bytes."""
REMEMBERED = 256
"""So many at one place are remembered in their order until something is written."""

Row = tuple[bytes, bytes]


class RowCipher(Protocol):
    """See `security.ciphers.Cipher`."""

    def seal(self, data: bytes, place: bytes = b"") -> bytes:
        """Only who has the key can read it."""

    def open(self, data: bytes, place: bytes = b"") -> bytes:
        """The inverse."""

    def hide(self, name: bytes) -> bytes:
        """The same name is always the same bytes."""

    def reveal(self, hidden: bytes) -> bytes:
        """The inverse."""


class SealedView:
    """The content at one point in time."""

    def __init__(self, view: EngineView, cipher: RowCipher) -> None:
        self._view = view
        self._cipher = cipher
        self._writes = 0
        """How often something was written: others do, while this is read."""
        self._many: tuple[int, bytes, list[Row]] = (0, b"", [])

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None where there is none."""
        place = _placed(self._cipher, key)
        found = self._view.get(place)
        return None if found is None else self._cipher.open(found, place)

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Keys and values with start <= key < end, in the order of their bytes."""
        at_start, stop, writes = start[:_SHOWN], end, self._writes
        start_of = at_start if _hides(start) else start
        if _hides(end):
            stop = (int.from_bytes(end[:_SHOWN], "big") + 1).to_bytes(_SHOWN, "big")
        seen, place_of_many, many = self._many
        if place_of_many and (seen, place_of_many) == (writes, at_start):
            for row in many:  # What is there was put in order before.
                if start <= row[0] < end:
                    yield row[0], self._cipher.open(row[1], _placed(self._cipher, row[0]))
            start_of = (int.from_bytes(at_start, "big") + 1).to_bytes(_SHOWN, "big")
        together: list[Row] = []
        shown = b""
        for place, value in self._view.scan(start_of, stop):
            if place[:_SHOWN] != shown or not _hides(place):
                yield from self._in_order(together, start, end, writes)
                together, shown = [], place[:_SHOWN]
            together.append((place, value))
        yield from self._in_order(together, start, end, writes)

    def _in_order(self, together: list[Row], start: bytes, end: bytes, writes: int) -> Iterator[Row]:
        """Rows at one place, by their names, as they were after so many writes."""
        if not together:
            return
        reveal, first = self._cipher.reveal, together[0][0]
        if _hides(first):
            found = [(place[:_SHOWN] + reveal(place[_SHOWN:]), value) for place, value in together]
            found.sort()
        else:
            found = together
        if len(found) > REMEMBERED:
            self._many = (writes, first[:_SHOWN], found)
        for key, value in found:
            if start <= key < end:
                yield key, self._cipher.open(value, _placed(self._cipher, key))

    def forget(self) -> None:
        """Something was written."""
        self._writes += 1
        self._many = (0, b"", [])

    def close(self) -> None:
        """Let go of it."""
        self._view.close()


class EncryptedEngine:
    """An engine of which everything that is written is sealed."""

    def __init__(self, engine: Engine, cipher: RowCipher) -> None:
        self._engine = engine
        self._cipher = cipher
        self._now = SealedView(engine, cipher)

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None where there is none."""
        return self._now.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of several keys, in their order."""
        places = [_placed(self._cipher, key) for key in keys]
        found = self._engine.get_many(places)
        read = self._cipher.open
        return [
            None if value is None else read(value, place) for place, value in zip(places, found, strict=True)
        ]

    def write(
        self, puts: Iterable[tuple[bytes, bytes | None]], clear: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        """Delete the ranges of `clear`, whose ends are no names of keys, then put each key."""
        self._now.forget()
        self._engine.write(self._sealed(puts), clear)
        self._now.forget()

    def _sealed(self, puts: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes | None]]:
        seal = self._cipher.seal
        for key, value in puts:
            place = _placed(self._cipher, key)
            yield place, None if value is None else seal(value, place)

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Keys and values with start <= key < end, in the order of their bytes."""
        return self._now.scan(start, end)

    def view(self) -> SealedView:
        """The content as of now, unmoved by later writes."""
        return SealedView(self._engine.view(), self._cipher)

    def sync(self) -> None:
        """When this returns, everything written so far survives a crash."""
        self._engine.sync()

    def mend(self) -> None:
        """Be able to write again after an error that is no damage."""
        self._engine.mend()

    def checkpoint(self, path: str) -> None:
        """A copy of the content at `path`, sealed like this."""
        self._engine.checkpoint(path)

    def close(self) -> None:
        """Release everything."""
        self._engine.close()


def _hides(key: bytes) -> bool:
    """Whether a place has the name of a key in it."""
    return len(key) > _SHOWN and key[layout.PREFIX_BYTES] in _HIDDEN


def _placed(cipher: RowCipher, key: bytes) -> bytes:
    """Where a row lies in the engine below."""
    return key[:_SHOWN] + cipher.hide(key[_SHOWN:]) if _hides(key) else key
