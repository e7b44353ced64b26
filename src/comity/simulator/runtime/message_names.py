"""Decoding of frames and replica status into readable names and fields, for diagrams and schedules."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from comity.node.runtime.messages import core as messages
from comity.node.runtime.turn import Envelope
from comity.protocols.paxos.core import PaxosCore
from comity.replica import Codec

NODE_MESSAGE_TYPES: dict[int, Any] = {
    messages.KIND_FORWARD: messages.Forward,
    messages.KIND_NOT_LEADER: messages.NotLeader,
    messages.KIND_RELAY: messages.Relay,
    messages.KIND_RELAYED: messages.Relayed,
}
"""Node-level messages that carry a group's commands, by envelope kind."""
MAX_ITEMS = 12
"""The most list items that `to_display_json` keeps. It keeps three times as many fields."""
MAX_CHARACTERS = 60
"""The length to which `to_display_json` truncates text."""
MAX_DEPTH = 6
"""The nesting depth at which `to_display_json` shows a value as text."""


def decode_messages(codecs: Mapping[int, Codec], envelopes: Sequence[Envelope]) -> list[Any]:
    """Decode the messages for the groups in `codecs`. An undecodable message is returned as bytes."""
    found = []
    for group, kind, body in envelopes:
        try:
            if group in codecs and kind == messages.KIND_CORE:
                found.append(codecs[group].decode(body))
            elif group in codecs and kind in NODE_MESSAGE_TYPES:
                found.append(messages.decode(NODE_MESSAGE_TYPES[kind], body))
        except msgspec.DecodeError:
            found.append(bytes(body))
    return found


def status_of(core: Any) -> Mapping[str, Any]:
    """Return a protocol core's status without affecting the run: an RTT estimate that Paxos caches
    is undone.
    """
    if type(core) is not PaxosCore:
        return dict(core.status())
    pace = core.common.rtt
    known, status = pace.cached_estimate, core.status()
    pace.cached_estimate = known
    return status


def names_of(message: Any) -> list[str]:
    """Return a message's type name, followed by the type names of any messages batched inside it."""
    lists = [value for value in _fields(message).values() if isinstance(value, list)]
    inner = [item for items in lists for item in items if isinstance(item, msgspec.Struct)]
    return list(dict.fromkeys(type(each).__name__ for each in (message, *inner)))


def to_display_json(value: Any, depth: int = MAX_DEPTH) -> Any:
    """Convert a message or status to JSON-compatible data for display, truncating long values."""
    if value is None or (isinstance(value, int) and abs(value) < 1 << 53):  # A browser rounds larger ones.
        return value
    if depth and (fields := _fields(value)):
        return {
            str(name): to_display_json(each, depth - 1)
            for name, each in list(fields.items())[: 3 * MAX_ITEMS]
        }
    if depth and isinstance(value, list | tuple):
        more = [f"and {len(value) - MAX_ITEMS} more"] if len(value) > MAX_ITEMS else []
        return [*(to_display_json(each, depth - 1) for each in value[:MAX_ITEMS]), *more]
    if isinstance(value, bytes | memoryview):
        value = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in value[: MAX_CHARACTERS + 1])
    return shortened(str(value), MAX_CHARACTERS)


def shortened(text: str, limit: int) -> str:
    """Truncate `text` to `limit` characters, ending in an ellipsis if it was cut."""
    return text if len(text) <= limit else text[: limit - 1] + "…"


def _fields(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, Mapping):
        return value
    names = getattr(value, "__struct_fields__", ()) or getattr(value, "__dataclass_fields__", ())
    return {name: getattr(value, name) for name in names}
