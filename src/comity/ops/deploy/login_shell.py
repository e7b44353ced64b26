"""Gets a command through any login shell unchanged, and tells its output from the login's greetings.

sshd hands a command to the account's shell. sh, tcsh, fish and zsh agree on little more than single quotes
around one line without `!` or a doubled backslash, so all else travels as octal escapes. On each stream, the
command's output lies between two markers. Its exit code follows the second.
"""

import io
import os
import re
import shlex
from collections.abc import Sequence
from typing import IO, Any

_TOKEN = os.urandom(16).hex()
MARKER = f"\036{_TOKEN}".encode()
_AS_ROOT = '[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@"'
_MARKED = (
    f'mark() {{ printf "\\036%s" {_TOKEN}$1; printf "\\036%s" {_TOKEN}$1 >&2; }}; '
    'mark; "$@"; code=$?; mark $code.; exit $code'
)


def as_root(words: Sequence[str] = ()) -> str:
    """Return a line for a login shell that runs a command as root. Further words may be appended to it."""
    script = f'set -- {shlex.join(["sh", "-c", _MARKED, "sh", *words])} "$@"; {_AS_ROOT}'
    escaped = re.sub(rb"[^ -~]|['!\\]", lambda found: b"\\0%03o" % ord(found[0]), os.fsencode(script))
    return f"""sh -c 'eval "$(printf %b "$0")"' '{escaped.decode()}'"""


def own_part(output: bytes) -> bytes:
    """Return what the command has written to a stream, or all of it if the command never began."""
    return output.split(MARKER)[1] if MARKER in output else output


def exit_code_in(output: bytes) -> int | None:
    """Return the command's exit code, or None if the stream does not show its end."""
    parts = output.split(MARKER)
    found = re.match(rb"(\d+)\.", parts[2]) if len(parts) > 2 else None
    return int(found[1]) if found else None


class Output(io.RawIOBase):
    """The command's part of an unbuffered stream, as it arrives. The constructor waits for its beginning."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream, self._pending = stream, b""
        while MARKER not in self._pending and self._receive():
            pass
        greeting, marker, self._pending = self._pending.partition(MARKER)
        self._before = greeting + marker

    @property
    def unread(self) -> bytes:
        """What has been taken from the stream but not returned, with greetings and markers."""
        return self._before + self._pending

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while MARKER.startswith(self._pending):  # It is too early to tell.
            if not self._receive():
                return 0
        if (end := self._pending.find(MARKER)) < 0:
            end = self._pending.rfind(MARKER[:1], -len(MARKER))
        size = min(len(buffer), end if end > 0 or self._pending.startswith(MARKER) else len(self._pending))
        buffer[:size], self._pending = self._pending[:size], self._pending[size:]
        return size

    def _receive(self) -> bool:
        chunk = self._stream.read(1 << 16)
        self._pending += chunk
        return bool(chunk)
