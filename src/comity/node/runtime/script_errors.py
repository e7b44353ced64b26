"""Keeps a script's own errors apart from a node's rejections, so that the script is never run again.

A script can return any bytes, while nodes and clients recognize a rejection by its bytes. Within a node, the
type `ScriptFailure` tells the two apart. Code that rebuilds a reply from bytes restores that type: the
proxy from `RelayedWithContexts.script_failures` or from a settled ticket, and a combined pipeline from the
reply to its EXEC. A client sees only bytes, so an error that it would misread is reworded.
"""

from collections.abc import Iterable
from functools import partial

from comity.formats.reply_arrays import map_errors
from comity.node.runtime.errors import after_writes

NESTED_LOADING = b"\r\n-LOADING "
"""redis-py raises this element of an aggregate as if it were the whole reply."""


class ScriptFailure(bytes):
    """The error with which a script has ended its run. Its writes count.

    It equals no plain bytes, and starts with no error code. So no comparison takes it for a rejection,
    including one that is written without a thought for scripts. `bytes(failure)` gives the plain text.
    """

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ScriptFailure) and bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def startswith(self, prefix: bytes | tuple[bytes, ...], /) -> bool:  # type: ignore[override]
        """Match only the `-` that begins every error, and no error code."""
        return b"-".startswith(prefix)


def own_reply(reply: bytes, has_written: bool) -> bytes:
    """Return a script's reply in a form that neither a node nor a client takes for a rejection."""
    if reply[:1] == b"-":
        return ScriptFailure(after_writes(reply, has_written))
    return map_errors(partial(_reword_if_loading, has_written), reply)


def _reword_if_loading(has_written: bool, error: bytes) -> bytes:
    return after_writes(error, has_written) if error.startswith(b"-LOADING ") else error


def marked(reply: bytes) -> bytes:
    """Restore the type of a reply that is known to be a script's."""
    return ScriptFailure(reply) if reply[:1] == b"-" else reply


def mark_all(replies: list[bytes], positions: Iterable[int]) -> None:
    """Restore the type of the replies at these positions. Those that do not exist are ignored."""
    for at in positions:
        if 0 <= at < len(replies):
            replies[at] = marked(replies[at])
