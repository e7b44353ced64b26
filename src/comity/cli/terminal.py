r"""Keeps text that clients have chosen from controlling the operator's terminal.

While a command runs, its standard output and error escape every control character other than line ends, tabs
and the colours of `typer.style`. The escapes have the form `\u001b`, so JSON keeps its meaning.

This filter cannot tell a client's line break from ours, so a command also passes each name or key through
`formats.escaping.one_line`. That is the only guard for Rich, which has to move the cursor and so writes to
the stream underneath. Bytes, such as an RDB file, go to that stream too.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TextIO

_CLEAR_LINE = "\r\x1b[K"
"""How a line of progress begins."""
_CONTROL = re.compile(
    r"\x1b(?!\[(?:[012]|3[1-6])m)|\r(?!\n)"
    r"|[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]"
)


class _EscapingStream:
    def __init__(self, stream: TextIO) -> None:
        self.rich_proxied_file = stream
        """The stream underneath, by the name under which Rich looks for it."""

    def write(self, text: str) -> int:
        if any(getattr(each, "rich_proxied_file", None) is self for each in (sys.stdout, sys.stderr)):
            return self.rich_proxied_file.write(text)  # During a live display, Rich has wrapped this stream.
        start = _CLEAR_LINE if text.startswith(_CLEAR_LINE) else ""
        escaped = _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text[len(start) :])
        self.rich_proxied_file.write(start + escaped)
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.rich_proxied_file, name)


def _wrapped(stream: TextIO | None) -> Any:
    return None if stream is None else _EscapingStream(stream)  # It is None if its descriptor was closed.


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape the control characters in all text that is written to standard output and error."""
    streams = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = map(_wrapped, streams)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = streams
