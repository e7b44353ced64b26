"""The parameters of a Bloom filter: their limits, how they determine its size, and their stored form.

The sizes and the encoding equal RedisBloom's, so that filters can be exchanged with it.
"""

from decimal import ROUND_HALF_EVEN, Context
from functools import lru_cache
from itertools import starmap
from math import ceil
from struct import Struct
from typing import NamedTuple

from comity.formats.errors import FormatError
from comity.store.types.data_type import UnsupportedValueError

MAX_FILTER_BYTES = 128 << 20
"""The limit on the bits of all layers together."""
MIN_ERROR_RATE = 1e-38
"""The lowest error rate of a layer. It keeps a filter within the next two limits, which a loaded one must
meet too.
"""
MAX_HASHES = 128
PAGE_BYTES = 4096
"""The size of the pages that hold the bits. Adding an item rewrites a page for each of its hashes."""
MAX_LAYERS = 128
MAX_EXPANSION = 32768
TIGHTENING_RATIO = 0.5
"""Each layer's error rate is this fraction of the previous one's, so that their sum stays below the
filter's.
"""

SCALING, NON_SCALING = 5, 13
"""RedisBloom's option flags since version 2.2: exact sizes (1), 64-bit hashes (4), and no scaling (8)."""

# RedisBloom rounds these two constants to 15 digits.
_LN_2 = 0.693147180559945
_LN_2_SQUARED = 0.480453013918201
_DECIMALS = Context(prec=50, rounding=ROUND_HALF_EVEN, Emin=-999, Emax=999, clamp=0, traps=[])
_MAX_LOADED_CAPACITY = 1 << 40

_FILTER = Struct("<QIII")
"""The number of items, the number of layers, the option flags and the expansion."""
_LAYER = Struct("<QQQddIQB")
"""The size in bytes, the fields of `Layer`, and a byte that only filters from before RedisBloom 2.2 use."""
_LAYER_FIELDS = Struct("<8xQQddIQx")

OLD_FILTER = "the Bloom filter was created by a RedisBloom older than 2.2"
TOO_LARGE = f"the Bloom filter is larger than {MAX_FILTER_BYTES} bytes"


class Layer(NamedTuple):
    """One plain Bloom filter within a scalable one. RedisBloom calls it a sub-filter."""

    bits: int
    items: int
    error_rate: float
    bits_per_item: float
    hashes: int
    """The number of bits that an item sets."""
    capacity: int

    @property
    def size_bytes(self) -> int:
        """The size of the layer's bits."""
        return self.bits // 8


@lru_cache(maxsize=256)
def new_layer(capacity: int, error_rate: float) -> Layer:
    """Return an empty layer that has `error_rate` once it holds `capacity` items."""
    # The last digit of `math.log` depends on the platform. Decimal logarithms are correctly rounded.
    bits_per_item = -float(_DECIMALS.ln(_DECIMALS.create_decimal_from_float(error_rate))) / _LN_2_SQUARED
    words = (max(1, int(capacity * bits_per_item)) + 63) // 64
    return Layer(64 * words, 0, error_rate, bits_per_item, ceil(_LN_2 * bits_per_item), capacity)


class Header(NamedTuple):
    """Everything about a filter except its bits."""

    options: int
    """`SCALING` or `NON_SCALING`."""
    expansion: int
    """The factor by which each layer's capacity exceeds that of the previous one."""
    layers: list[Layer]

    @property
    def items(self) -> int:
        """The number of items that were added as new."""
        return sum([layer.items for layer in self.layers])

    @property
    def size_bytes(self) -> int:
        """The size of the bits of all layers."""
        return sum([layer.bits for layer in self.layers]) // 8

    def encode(self) -> bytes:
        """Return the stored form, which is also the first chunk of BF.SCANDUMP."""
        layers = [_LAYER.pack(layer.size_bytes, *layer, 0) for layer in self.layers]
        return _FILTER.pack(self.items, len(layers), self.options, self.expansion) + b"".join(layers)

    def validate(self) -> None:
        """Raise `UnsupportedValueError` unless comity can hold the filter that a foreign header describes."""
        if self.options in (0, 4):
            raise UnsupportedValueError(OLD_FILTER)
        if (
            self.options not in (SCALING, NON_SCALING)
            or not (self.options == SCALING) <= self.expansion <= MAX_EXPANSION
            or not 0 < len(self.layers) <= MAX_LAYERS
            or not all(map(_is_valid, self.layers))
        ):
            raise UnsupportedValueError("the Bloom filter has invalid parameters")
        if self.size_bytes > MAX_FILTER_BYTES:
            raise UnsupportedValueError(TOO_LARGE)


def _is_valid(layer: Layer) -> bool:
    return (
        layer.bits > 0
        and layer.bits % 8 == 0
        and max(1, layer.items) <= layer.capacity <= _MAX_LOADED_CAPACITY
        and 0 < layer.error_rate < 1
        and 0 < _LN_2 * layer.bits_per_item <= MAX_HASHES
        and layer.hashes == ceil(_LN_2 * layer.bits_per_item)
    )


def decode_header(data: bytes) -> Header:
    """Decode the output of `Header.encode`."""
    layers = list(starmap(Layer, _LAYER_FIELDS.iter_unpack(data[_FILTER.size :])))
    _, _, options, expansion = _FILTER.unpack_from(data)
    return Header(options, expansion, layers)


def parse_header(data: bytes) -> Header:
    """Decode a header from outside, or raise `FormatError`."""
    count, rest = divmod(len(data) - _FILTER.size, _LAYER.size)
    if rest or not 0 < count <= MAX_LAYERS:
        raise FormatError("the header of the Bloom filter has the wrong length")
    header = decode_header(data)
    header.validate()
    if header.encode() != data:  # Decoding drops the fields that follow from others.
        raise FormatError("the header of the Bloom filter contradicts itself")
    return header
