"""The audit log's hash chain. Each line's digest covers the previous one, which exposes edits and gaps.

The digests use no secret, so the chain alone does not expose a cut-off end or recomputed digests.
"""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

INITIAL_DIGEST = ""
"""The digest that precedes the first line."""


class Line(msgspec.Struct, frozen=True):
    """One audit event. `at_ms` is in Unix milliseconds, and `address` is where the action came from. `what`
    describes the action, and never contains values or passwords.
    """

    at_ms: int = msgspec.field(name="at_ms")
    kind: str = msgspec.field(name="kind")
    user: str = msgspec.field(name="user")
    address: str = msgspec.field(name="address")
    what: str = msgspec.field(name="what")
    allowed: bool = msgspec.field(name="allowed", default=True)


class ChainedLine(Line, frozen=True, kw_only=True):
    """An audit event as stored, with its sequence number and digest."""

    number: int = msgspec.field(name="number")
    digest: str = msgspec.field(name="digest")


class Problem(NamedTuple):
    """A break in the hash chain, at line `number`."""

    number: int
    reason: str


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(ChainedLine).decode


def _digest(before: str, line: Line, number: int) -> str:
    encoded = _encode(
        (before, number, line.at_ms, line.kind, line.user, line.address, line.what, line.allowed)
    )
    return hashlib.sha256(encoded).hexdigest()


def append_to_chain(before: tuple[int, str], lines: Iterable[Line]) -> tuple[list[bytes], tuple[int, str]]:
    """Chain and encode lines. `before` is the (number, digest) of the preceding line.

    Return the encoded lines, and the (number, digest) of the last one.
    """
    number, digest = before
    written = []
    for line in lines:
        number += 1
        digest = _digest(digest, line, number)
        fields = {name: getattr(line, name) for name in Line.__struct_fields__}
        written.append(_encode(ChainedLine(**fields, number=number, digest=digest)))
    return written, (number, digest)


def read(text: bytes) -> ChainedLine:
    """Decode a stored line. Raises `ValueError`."""
    try:
        return _decode(text)
    except RecursionError:
        raise ValueError("the line is nested too deeply") from None


def check(lines: Iterable[ChainedLine]) -> Iterable[Problem]:
    """Yield a problem for each gap or digest mismatch in consecutive lines."""
    before: ChainedLine | None = None
    for line in lines:
        if before is not None and line.number != before.number + 1:
            yield Problem(line.number, f"the lines between line {before.number} and this line are missing")
        elif (before is not None or line.number == 1) and line.digest != _digest(
            before.digest if before is not None else INITIAL_DIGEST, line, line.number
        ):
            yield Problem(line.number, "hash mismatch: this line or the previous line was changed")
        before = line
