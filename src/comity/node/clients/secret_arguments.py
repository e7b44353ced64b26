"""Decides which arguments of a command may be secrets, for MONITOR, the slow log and the audit log.

A command that this node rejects may be meant for Redis, and carry a password in any place.
"""

import re

from comity.node.runtime.dynamic_config import SETTINGS, URL_SETTINGS
from comity.protocols.engine.options import has_password
from comity.security.redaction import may_hold_url_credentials, redact_url_list
from comity.store.command_table import find, find_subcommand

REDACTED = b"(redacted)"
MAX_SETTING_BYTES = 4096
_WRAPPERS = (b"COMITY.AT", b"COMMAND", b"CLIENT")
"""The commands that can have another as their arguments. Only one level is inspected."""


def redacted_command(words: list[bytes], *, is_inner: bool = False) -> list[bytes]:
    """Return a command with its arguments redacted if they may contain a secret."""
    command = find(words[0])
    if command is None or (is_inner and command.name in _WRAPPERS):
        return [first_word(words[0]), *(REDACTED for _ in words[1:])]
    is_secret = "secret" in command.flags
    if command.name == b"COMITY.AT" and len(words) > 2:
        start = 5 if words[2].upper() == b"QUORUM" else 2
        return [*words[:start], *_redacted_inner(words[start:])]
    if command.subcommands and len(words) > 1 and not is_secret:
        subcommand = find_subcommand(command, words[1])
        if subcommand is None:
            return [words[0], first_word(words[1]), *(REDACTED for _ in words[2:])]
        if subcommand.name.startswith(b"COMMAND|GETKEYS"):
            return [*words[:2], *_redacted_inner(words[2:])]
        if subcommand.name == b"CLIENT|ONCE":
            return [*words[:4], *_redacted_inner(words[4:])]
        if subcommand.name in (b"CONFIG|SET", b"CONFIG|SETON"):
            start = 3 if subcommand.name == b"CONFIG|SETON" else 2
            return [*words[:start], *redacted_settings(words[start:])]
    if command.name == b"KEYSPACE":
        is_secret = any(has_password(word.decode("latin-1")) for word in words[:100])
    return [words[0], *(REDACTED for _ in words[1:])] if is_secret else words


def _redacted_inner(words: list[bytes]) -> list[bytes]:
    return words and redacted_command(words, is_inner=True)


def redacted_settings(words: list[bytes]) -> list[bytes]:
    """Return the names and values of CONFIG SET. Everything after the name of an unknown setting, such as
    `requirepass`, is redacted, because a missing value would shift a password into the place of a name.
    """
    shown: list[bytes] = []
    for at in range(0, len(words), 2):
        name = _setting_name(words[at])
        if name not in SETTINGS:
            is_name = at == 0 or not re.search(rb"(?i)pass|auth", words[at - 1][:256])
            shown.append(first_word(words[at]) if is_name else REDACTED)
            return [*shown, *(REDACTED for _ in words[at + 1 :])]
        shown += [words[at], *(_redacted_value(name, value) for value in words[at + 1 : at + 2])]
    return shown


def first_word(name: bytes) -> bytes:
    """Return an unknown name up to a space or a slash. A whole command or a URL may be in its place."""
    return name[:MAX_SETTING_BYTES].partition(b" ")[0].partition(b"/")[0]


def _setting_name(word: bytes) -> str:
    return word[-256:].decode("latin-1").lower().rpartition(":")[2]


def _redacted_value(name: str, value: bytes) -> bytes:
    if name not in URL_SETTINGS and not may_hold_url_credentials(value):
        return value
    if len(value) > MAX_SETTING_BYTES:
        return REDACTED
    return redact_url_list(value.decode(errors="replace")).encode()
