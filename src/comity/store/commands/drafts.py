"""The script forms of the commands that take a key of any type."""

from __future__ import annotations

from comity.store.compat.replies import ZERO
from comity.store.script_forms import (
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


EXISTS = ScriptForm(_exists)
DEL = ScriptForm(_delete, unchanged_replies=(ZERO,))
