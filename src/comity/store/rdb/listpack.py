"""Redis's packed containers: listpacks, ziplists, zipmaps and intsets.

They are decoded lazily, so that a caller can stop at its limits: a short compressed string can hold millions
of elements.

Each element of a listpack ends with its size, the back-length. Three sizes have two forms of it. Redis before
8.8 and Valkey before 9.1 put a zero byte in front, and later versions do not. Each server misreads the other
form, and an element of such a size has no other encoding.
"""

from collections.abc import Iterator

from comity.formats.errors import FormatError

END = 0xFF
WIDTHS = {2: 0xF1, 3: 0xF2, 4: 0xF3, 8: 0xF4}
"""The listpack type byte for each integer width in bytes."""
LISTPACK_COUNT, ZIPLIST_COUNT = slice(4, 6), slice(8, 10)
"""Where the headers have the number of elements, or 65,535 if there are more."""
AMBIGUOUS_SIZES = frozenset((1 << bits) - 1 for bits in (14, 21, 28))
"""The encoded sizes of the elements whose back-length has a short and a long form."""
_AMBIGUOUS_HEADS = [b"\xf0" + (size - 5).to_bytes(4, "little") for size in sorted(AMBIGUOUS_SIZES)]


def may_be_ambiguous(data: bytes) -> bool:
    """Return False if uncompressed data certainly has no element with one of the `AMBIGUOUS_SIZES`."""
    return len(data) > min(AMBIGUOUS_SIZES) and any(head in data for head in _AMBIGUOUS_HEADS)


def _signed(data: bytes, at: int, size: int) -> bytes:
    return b"%d" % int.from_bytes(data[at : at + size], "little", signed=True)


def listpack(data: bytes, *, long_backlens: bool = False) -> Iterator[bytes]:
    """Decode the elements of a listpack. With `long_backlens`, assume that form without looking."""
    at = 6
    try:
        while (first := data[at]) != END:
            if 0x80 <= first < 0xC0 and (end := at + first - 0x7F) <= len(data):  # The usual, short string.
                yield data[at + 1 : end]
                at = end + 1
                continue
            element, size = _listpack_element(data, at)
            yield element
            at += size
            is_long = size in AMBIGUOUS_SIZES and (long_backlens or not data[at])
            at += _backlen_size(size) + is_long
    except IndexError:
        raise FormatError("truncated listpack") from None


def _listpack_element(data: bytes, at: int) -> tuple[bytes, int]:
    """Return the element at offset `at` and its encoded size, excluding the trailing back-length."""
    first = data[at]
    if first < 0x80:
        return b"%d" % first, 1
    if first < 0xC0:
        size = first & 63
        return _string(data, at + 1, size), 1 + size
    if first < 0xE0:
        value = (first & 31) << 8 | data[at + 1]
        return b"%d" % (value - 8192 if value >= 4096 else value), 2
    if first < 0xF0:
        size = (first & 15) << 8 | data[at + 1]
        return _string(data, at + 2, size), 2 + size
    if first == 0xF0:
        size = int.from_bytes(data[at + 1 : at + 5], "little")
        return _string(data, at + 5, size), 5 + size
    width = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}.get(first)
    if width is None:
        raise FormatError(f"invalid listpack element type {first}")
    return _signed(data, at + 1, width), 1 + width


def _string(data: bytes, at: int, size: int) -> bytes:
    if at + size > len(data):
        raise FormatError("a string is longer than its container")
    return data[at : at + size]


def encode_listpack(elements: list[int | bytes], *, long_backlens: bool = False) -> bytes:
    """Encode elements as a listpack."""
    body = b"".join([_encode_element(element, long_backlens) for element in elements])
    head = (len(body) + 7).to_bytes(4, "little") + min(len(elements), 0xFFFF).to_bytes(2, "little")
    return b"%b%b%c" % (head, body, END)


def _encode_element(element: int | bytes, long_backlens: bool) -> bytes:
    """Encode one listpack element followed by its back-length."""
    data = _encode_integer(element) if isinstance(element, int) else _encode_string(element)
    size = len(data)
    places = _backlen_size(size) + (long_backlens and size in AMBIGUOUS_SIZES)
    first, *others = (size >> 7 * place & 127 for place in reversed(range(places)))
    return data + bytes((first, *(part | 128 for part in others)))


def _backlen_size(size: int) -> int:
    """Return the size of the shortest back-length that follows an element of `size` bytes."""
    return (size.bit_length() + 6) // 7


def _encode_integer(number: int) -> bytes:
    if 0 <= number < 128:
        return bytes((number,))
    if -4096 <= number < 4096:
        return (0xC000 | number & 0x1FFF).to_bytes(2, "big")
    width = next(width for width in WIDTHS if -1 << 8 * width - 1 <= number < 1 << 8 * width - 1)
    return bytes((WIDTHS[width],)) + number.to_bytes(width, "little", signed=True)


def _encode_string(data: bytes) -> bytes:
    size = len(data)
    if size < 64:
        return bytes((0x80 | size,)) + data
    head = (0xE000 | size).to_bytes(2, "big") if size < 4096 else b"\xf0" + size.to_bytes(4, "little")
    return head + data


def ziplist(data: bytes) -> Iterator[bytes]:
    """Decode the elements of a ziplist, the predecessor of the listpack."""
    at = 10
    try:
        while data[at] != END:
            at += 1 if data[at] < 254 else 5
            first = data[at]
            if first < 0xC0:
                head = 1 + (first >> 6) + 2 * (first >> 7)
                size = first & 63 if first < 0x40 else (first & 63) << 8 | data[at + 1]
                if first >= 0x80:
                    head, size = 5, int.from_bytes(data[at + 1 : at + 5], "big")
                yield _string(data, at + head, size)
                at += head + size
                continue
            if 0xF1 <= first <= 0xFD:
                yield b"%d" % ((first & 15) - 1)
                at += 1
                continue
            width = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}.get(first)
            if width is None:
                raise FormatError(f"invalid ziplist element type {first}")
            yield _signed(data, at + 1, width)
            at += 1 + width
    except IndexError:
        raise FormatError("truncated ziplist") from None


def decode_intset(data: bytes) -> Iterator[bytes]:
    """Decode the members of an intset as decimal strings."""
    width, count = int.from_bytes(data[:4], "little"), int.from_bytes(data[4:8], "little")
    if width not in (2, 4, 8) or len(data) != 8 + width * count:
        raise FormatError("invalid intset")
    return (_signed(data, at, width) for at in range(8, len(data), width))


def zipmap(data: bytes) -> Iterator[bytes]:
    """Decode the alternating fields and values of a zipmap, the small hash of Redis 2.4 and earlier."""
    at, is_value = 1, False
    try:
        while data[at] != END:
            size = data[at]
            at += 1
            if size == 254:
                size = int.from_bytes(data[at : at + 4], "little")
                at += 4
            padding = 0
            if is_value:  # Unused bytes may follow a value.
                padding = data[at]
                at += 1
            yield _string(data, at, size)
            at, is_value = at + size + padding, not is_value
    except IndexError:
        raise FormatError("truncated zipmap") from None
