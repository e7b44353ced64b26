"""Describes commands and errors for traces and the dashboard, whose readers may have no access to any key.

An error can quote keys, values and passwords, and a script can return any text as an error. Removing such
parts would be guesswork, so a description is put together only from text in comity's own source.
"""

from collections.abc import Sequence
from functools import cache, lru_cache

from comity.node.clients.command_info import without_once
from comity.node.clients.error_texts import ERROR_TEXTS
from comity.node.clients.own_traffic import HANDSHAKE_SUBCOMMANDS
from comity.node.clients.wording import reworded
from comity.observe.error_codes import known_code
from comity.security.names import SUBCOMMANDS, UNIMPLEMENTED
from comity.store.command_table import INTERNAL, TABLE

GAP = "…"
"""Stands for the variable parts of an error."""
UNKNOWN = "(unknown)"
MAX_NAME_BYTES = 32
MAX_COMPARED_BYTES = 600
_INDEX_CHARACTERS = 7


def describe_command(args: Sequence[bytes], name: str = "") -> str:
    """Return a command with its subcommand, such as `CLIENT KILL`, and without CLIENT ONCE.

    `name` is the command that the client sent. It is used alone if `args` are empty or in an internal form.
    """
    if not args or args[0] in INTERNAL:
        return UNKNOWN if name in ("", "NULL") else name.upper()
    return _with_subcommand(without_once(args))


def _with_subcommand(args: Sequence[bytes]) -> str:
    name = _word(args[0])
    if args[0][:MAX_NAME_BYTES].upper() not in TABLE and name not in UNIMPLEMENTED:
        return UNKNOWN
    if name not in SUBCOMMANDS or len(args) < 2:
        return name.upper()
    part = _word(args[1])
    known = f"{name}|{part}" in SUBCOMMANDS[name] or args[1][:MAX_NAME_BYTES].upper() in HANDSHAKE_SUBCOMMANDS
    return f"{name.upper()} {part.upper() if known else UNKNOWN}"


def _word(argument: bytes) -> str:
    return argument[:MAX_NAME_BYTES].lower().decode("latin-1")


def error_code(reply: bytes) -> str:
    """Return the code of an error reply, or ERR if its first word is not one of comity's codes."""
    return known_code(reply[1:MAX_NAME_BYTES].partition(b" ")[0].decode("latin-1"))


def describe_error(reply: bytes) -> str:
    """Return the known message that fits an error reply best, or else just the error's code."""
    return _describe_error(reply[:MAX_COMPARED_BYTES])


@lru_cache(maxsize=256)
def _describe_error(reply: bytes) -> str:
    text = reworded(reply)[1:].decode("latin-1").removesuffix("\r\n")
    templates = _templates()
    code = error_code(reply)
    for candidates in (templates.get(text[:_INDEX_CHARACTERS], ()), templates.get(f"{code} ", ())):
        for parts in candidates:
            if (end := _match(parts, text)) >= 0:
                return GAP.join(parts) + (GAP if parts[-1] and end < len(text) else "")
    return f"{code} {GAP}"


def _match(parts: list[str], text: str) -> int:
    """Return where the last of `parts` ends, if `text` begins with the first and has the rest in order, and
    otherwise -1.
    """
    if not text.startswith(parts[0]):
        return -1
    end = 0
    for part in parts:
        if (start := text.find(part, end)) < 0:
            return -1
        end = start + len(part)
    return end


@cache
def _templates() -> dict[str, list[list[str]]]:
    """Return the fixed parts of each known message, longest first, by the message's first characters."""
    found: dict[str, list[list[str]]] = {}
    for text in sorted(ERROR_TEXTS, key=len, reverse=True):
        parts = text.split(GAP)
        start = parts[0][:_INDEX_CHARACTERS]
        found.setdefault(start if len(start) == _INDEX_CHARACTERS else f"{text.split()[0]} ", []).append(
            parts
        )
    return found
