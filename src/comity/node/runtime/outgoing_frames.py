"""Divides the messages of a turn into peer frames."""

from collections.abc import Iterator
from operator import itemgetter

from comity.formats.frames import MAX_MESSAGES
from comity.node.runtime.turn import Envelope

ENVELOPE_OVERHEAD_BYTES = 16
"""The bytes that each message is assumed to take in a frame, in addition to its body."""

_body_of = itemgetter(2)


def pack_frames(queued: dict[int, list[Envelope]], max_bytes: int) -> list[tuple[int, list[Envelope]]]:
    """Pack each peer's envelopes into frames that respect the size and message count limits."""
    for envelopes in queued.values():
        if (count := len(envelopes)) > 1 and (
            count > MAX_MESSAGES
            or sum(map(len, map(_body_of, envelopes))) + count * ENVELOPE_OVERHEAD_BYTES > max_bytes
        ):
            return [(peer, part) for peer, each in queued.items() for part in _split(each, max_bytes)]
    return list(queued.items())  # A single message is a frame, whatever its size.


def _split(envelopes: list[Envelope], max_bytes: int) -> Iterator[list[Envelope]]:
    size = 0
    part: list[Envelope] = []
    for envelope in envelopes:
        length = len(envelope[2]) + ENVELOPE_OVERHEAD_BYTES
        if part and (size + length > max_bytes or len(part) == MAX_MESSAGES):
            yield part
            part, size = [], 0
        part.append(envelope)
        size += length
    yield part
