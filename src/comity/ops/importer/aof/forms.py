"""Rewrites the forms of commands that servers log, but that comity does not accept from a client."""

from comity.store.rdb.compact_hashes import as_ordinary_payload

_PRODUCER_OPTIONS = {b"IDMP": 3, b"IDMPAUTO": 2}
_STREAM_OPTIONS = {
    **_PRODUCER_OPTIONS,
    **dict.fromkeys((b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED"), 1),
    **dict.fromkeys((b"MAXLEN", b"MINID", b"LIMIT"), 2),
}
"""The options of XADD and XTRIM, with the number of their words, not counting `=` or `~`."""
_THRESHOLDS = (b"MAXLEN", b"MINID")
_WORDS_PER_FIELD = {
    **dict.fromkeys((b"HEXPIRE", b"HPEXPIRE", b"HEXPIREAT", b"HPEXPIREAT", b"HGETEX"), 1),
    b"HSETEX": 2,
}
"""The commands that have both options and `FIELDS numfields`."""


def in_standard_form(args: list[bytes]) -> list[bytes]:
    """Return a command that does what `args` does when a server replays it."""
    if args[0] in (b"XADD", b"XTRIM"):
        return _without_needless_limit(args)
    if args[0] in _WORDS_PER_FIELD:
        return _with_fields_last(args)
    if args[0] == b"RESTORE" and args[3:]:  # Redis also logs HIMPORT SET in this form.
        return [*args[:3], as_ordinary_payload(args[3]), *args[4:]]
    return args


def without_producer(args: list[bytes]) -> list[bytes]:
    """Return an XADD command without its IDMP or IDMPAUTO option, or `args` itself if it has none."""
    for name, (start, end) in stream_options(args).items():
        if name in _PRODUCER_OPTIONS:
            return args[:start] + args[end:]
    return args


def stream_options(args: list[bytes]) -> dict[bytes, tuple[int, int]]:
    """Return where each option of XADD or XTRIM starts and ends."""
    found, at = {}, 2
    while at + 1 < len(args) and (name := args[at].upper()) in _STREAM_OPTIONS:
        end = at + _STREAM_OPTIONS[name] + (name in _THRESHOLDS and args[at + 1] in (b"=", b"~"))
        found[name], at = (at, end), end
    return found


def _without_needless_limit(args: list[bytes]) -> list[bytes]:
    """A server logs an approximate trim as the exact one that it came to, and ignores the remaining LIMIT."""
    while b"LIMIT" in (options := stream_options(args)):
        if any(args[options[name][0] + 1] == b"~" for name in _THRESHOLDS if name in options):
            break  # A logged script has made this call.
        start, end = options[b"LIMIT"]
        args = args[:start] + args[end:]
    return args


def _with_fields_last(args: list[bytes]) -> list[bytes]:
    """Redis 8.8 accepts options after the fields, and logs them there."""
    for at in range(2, len(args) - 1):
        if args[at].upper() == b"FIELDS":
            count = args[at + 1]
            if not count.isdigit() or len(count) > 9:
                break
            end = at + 2 + int(count) * _WORDS_PER_FIELD[args[0]]
            return args[:at] + args[end:] + args[at:end]
    return args
