"""Encodes the state in two steps, so that calls wait only for the first, which is short."""

from collections.abc import Collection
from contextlib import suppress
from typing import Any, NamedTuple

from comity.blocks.replicated.values import digests
from comity.blocks.replicated.values.cloning import clone
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.fields import Fields
from comity.blocks.replicated.values.packing import chunks
from comity.units import MIB

MAX_STATE_BYTES = 64 * MIB


class _Clone(NamedTuple):
    state: object
    doubtful: Collection[Any]
    """The parts that decoding might not restore."""


class Frozen:
    """The state at one moment: a private copy, its encoding, or the reason why it has none."""

    def __init__(self, codec: Codec, image: _Clone | bytes | Exception) -> None:
        self._codec = codec
        self._image = image

    def finish(self, defaults: Fields) -> tuple[bytes, bytes]:
        """Return the encoded state and its digest, on any thread. Raises what `encode_state` does."""
        codec, image = self._codec, self._image
        if isinstance(image, Exception):
            raise image
        if isinstance(image, bytes):
            return image, digests.digest(codec, _restore(codec, image), defaults)
        encoded = self._image = _encode(codec, image.state)  # The copy is freed when this method returns.
        if not all(_survives(codec, parts) for parts in chunks(image.doubtful)):
            _restore(codec, encoded)
        return encoded, digests.digest(codec, image.state, defaults)


def freeze(codec: Codec, state: object) -> Frozen:
    """Take an image of the state that later calls do not change. `Frozen.finish` raises any error."""
    with suppress(Exception):  # The encoder either manages, or gives the reason.
        return Frozen(codec, _Clone(*clone(codec.registry, state)))
    try:
        return Frozen(codec, _encode(codec, state))
    except Exception as error:  # noqa: BLE001  # `finish` raises it.
        return Frozen(codec, error)


def encode_state(codec: Codec, state: object) -> bytes:
    """Encode the user's object. Raises `TypeError` or `ValueError` unless a copy could start from that."""
    encoded = _encode(codec, state)
    _restore(codec, encoded)
    return encoded


def _encode(codec: Codec, state: object) -> bytes:
    encoded = codec.encode(state)
    if len(encoded) > MAX_STATE_BYTES:
        raise ValueError(f"the state has {len(encoded)} bytes, but the limit is {MAX_STATE_BYTES}")
    return encoded


def _restore(codec: Codec, encoded: bytes) -> object:
    state = codec.decode(encoded)
    if codec.encode(state) != encoded:
        raise TypeError("the state changes when it is encoded and decoded")
    return state


def _survives(codec: Codec, value: object) -> bool:
    try:
        encode_state(codec, value)
    except TypeError, ValueError:
        return False
    return True
