"""The script forms of the commands that take a key of any type."""

from comity.store.compat.arguments import recurring_integer
from comity.store.compat.replies import ZERO
from comity.store.script_forms import (
    MAX_PREDICTED_TTL,
    UNCHANGED,
    Draft,
    Reply,
    ScriptForm,
)


def _exists(draft: Draft, args: list[bytes]) -> Reply:
    return 0 if draft.content is None else 1


def _delete(draft: Draft, args: list[bytes]) -> Reply:
    if draft.content is None:
        return UNCHANGED
    draft.content = None
    return 1


def _expire(draft: Draft, args: list[bytes]) -> Reply | None:
    """Predict a TTL that keeps the key. The time stands still during a run, so the draft need not hold it."""
    if len(args) == 3 and draft.content is not None and 0 < recurring_integer(args[2]) < MAX_PREDICTED_TTL:
        return 1
    return None


EXPIRE = ScriptForm(_expire)
EXISTS = ScriptForm(_exists)
DEL = ScriptForm(_delete, unchanged_replies=(ZERO,))
