"""COMITY.REPORT, which carries the events of commands that ran on another node. Since cluster format 17.

A command that spans shards reaches each group as copies of the values that it has left. Those do not show
which commands ran, so while notifications or change feeds are on, a report precedes them. Its events then
replace those of the copies.
"""

import msgspec

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.feed.records import NO_TYPE
from comity.store.old_formats import WITH_REPORTED_EVENTS
from comity.store.state.change_feed import Report, ReportedCommands
from comity.store.state.context import CommandContext

REPORT = b"COMITY.REPORT"


class _StoredReport(msgspec.Struct, array_like=True):
    """A `Report` in which a repeated key is a number: its position among the keys that are spelled out.
    Otherwise a script's report could be several times larger than all its commands.
    """

    notifications: list[tuple[str, str, bytes | int]] = []
    events: list[tuple[bytes, bytes | int | None, bytes, int, bytes | None]] = []


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_StoredReport).decode


def encode_report(report: Report) -> list[bytes]:
    """Return the COMITY.REPORT command, which must be the first of a group's commands."""
    positions: dict[bytes, int] = {}

    def shortened(key: bytes) -> bytes | int:
        if key in positions:
            return positions[key]
        positions[key] = len(positions)
        return key

    stored = _StoredReport(
        [(kind, name, shortened(key)) for kind, name, key in report.notifications],
        [
            (name, None if key is None else shortened(key), kind, expires_ms, value)
            for name, key, kind, expires_ms, value in report.events
        ],
    )
    return [REPORT, _encode(stored)]


def _decode_report(data: bytes) -> Report:
    stored, keys = _decode(data), list[bytes]()

    def spelled_out(key: bytes | int) -> bytes:
        if isinstance(key, int):
            return keys[key]
        keys.append(key)
        return key

    return Report(
        [(kind, name, spelled_out(key)) for kind, name, key in stored.notifications],
        [
            (name, None if key is None else spelled_out(key), kind, expires_ms, value)
            for name, key, kind, expires_ms, value in stored.events
        ],
    )


def reported_commands(ctx: CommandContext, args: list[bytes]) -> ReportedCommands:
    """Decode a COMITY.REPORT, and add the expiry of each value whose TTL has ended since the commands ran."""
    report, expiry_times = _decode_report(args[1]), dict[bytes, int]()
    for _, key, kind, expires_ms, _ in report.events:
        if key is None:
            expiry_times.clear()
        else:
            expiry_times[key] = 0 if kind == NO_TYPE else expires_ms
    for key, expires_ms in expiry_times.items():
        if 0 < expires_ms <= ctx.now_ms and not ctx.keeps_expired_copies:
            report.notifications.append(("x", "expired", key))
            report.events.append((b"expired", key, NO_TYPE, 0, None))
    return ReportedCommands(args, report)


def accept_report(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.REPORT events: change nothing. `execute_as_of` uses the events."""
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.REPORT events", 2, "write internal", accept_report, "transactions", "7.0.0",
        "Name the events of the writes that follow", min_format=WITH_REPORTED_EVENTS,
    ),
)
# fmt: on
