"""What a command's table entry may declare about its use in scripts: its `ScriptForm`.

A script runs on an overlay, which is discarded once its writes are logged. So it needs only the reply to a
write, and seldom the changed B-trees. A form can predict that reply from a `Draft`, a simple model of the key
such as a dict for a small hash. The handler then runs only if a command without a prediction uses the key;
see `Overlay.settle`. Replicas always run the handlers.

Each data type has its forms in its module `drafts`.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from comity.formats.versions import SUPPORTED
from comity.store.compat.replies import ZERO
from comity.store.values.value import Kind, Value

Commands = list[list[bytes]]

MAX_DIRECT_ELEMENTS = 100
"""The length limit of an array in a `Reply`, whose elements are passed on the Lua stack."""
MAX_DRAFT_BYTES = 8 << 10
"""The size limit of a write that is predicted, of a string that a prediction returns, and of a hash that one
loads.
"""
MAX_PREDICTED_REPLY_BYTES = 1 << 20
"""An upper bound on the encoded size of a predicted reply. A lower limit on replies needs the handlers."""
MAX_PREDICTED_TTL = 1 << 40
"""A TTL below this, in seconds or milliseconds, cannot overflow an expiry time."""

Reply = bytes | int | tuple[bytes | int | None, ...]
"""An encoded reply, or one that is ready for Lua: an integer, False for null, `(value,)` for either of those
or a short string, `(text, True)` for a status, `(text, False)` for an error, or `(None, 0, *elements)` for a
short array.
"""
OK_STATUS: Reply = (b"OK", True)
EMPTY_ARRAY: Reply = (None, 0)
UNCHANGED = (0,)
"""The predicted reply 0 to a write that has changed nothing, and so need not be replicated."""


class Draft(msgspec.Struct):
    """A key as the predictions of a script's commands see it."""

    content: Any
    """None for a missing key, a string, a collection that must not be changed, or its type's model of one.
    It reflects `writes`.
    """
    now_ms: int
    """The time of the run."""
    writes: Commands = []
    """The write commands that have been answered, but not executed on the overlay."""
    format: int = SUPPORTED.newest
    """The cluster format of the run."""


Predict = Callable[[Draft, list[bytes]], Reply | None]
PredictMove = Callable[[Callable[[bytes], Draft], list[bytes]], tuple[Reply, Commands] | None]


class ScriptForm(NamedTuple):
    """How a speculative run treats a command. All fields but `rewrite` only save work."""

    predict: Predict | None = None
    """Returns the RESP2 reply to a command with one key and a valid number of arguments, and updates the
    draft's content. It takes only the usual forms of the command, and only if they succeed. For anything else
    it returns None or raises `CommandError`, with the key's content unchanged, and the handler replies.
    """
    predict_move: PredictMove | None = None
    """Like `predict`, for a write to two keys. It takes a function that returns the draft of a key, and also
    returns equivalent writes of one key each, in the order of their notifications.
    """
    merge: Callable[[bytes, Draft], Commands] | None = None
    """Returns fewer commands with the same result as a draft's writes, which all have this same function."""
    unchanged_replies: tuple[bytes, ...] = ()
    """The encoded replies with which a write says that it changed nothing. It need not be replicated then,
    because its key is validated at commit like any key that was read.
    """
    rewrite: Callable[[list[bytes], bytes, int], Commands] | None = None
    """For a write that may have another effect when it is executed again: takes it, its reply and the cluster
    format, and returns commands that reproduce the result.
    """
    overwrite_length: int = 0
    """The number of arguments with which the command replaces its key and replies OK, whatever the state."""


NO_FORM = ScriptForm()
REMOVAL = ScriptForm(unchanged_replies=(ZERO,))
"""The form of a write that replies with the number of elements that it has removed."""


def count_elements(kind: Kind, draft: Draft, args: list[bytes]) -> Reply | None:
    """Predict the number of elements of a collection that has no model yet."""
    value = draft.content
    if value is None:
        return 0
    return len(value.trees[0]) if type(value) is Value and value.kind is kind else None
