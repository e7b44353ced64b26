"""The script forms of sets."""

from functools import partial

import hiredis

from comity.store.compat.replies import ZERO
from comity.store.old_formats import WITH_REPORTED_EVENTS
from comity.store.script_forms import (
    UNCHANGED,
    Commands,
    Draft,
    Reply,
    ScriptForm,
    count_elements,
)
from comity.store.values.value import SET

CHOSEN = b"CHOSEN"
"""In the effects of a speculative SPOP, precedes the members that it has removed. SREM has another event."""


def _remove_from_missing(draft: Draft, args: list[bytes]) -> Reply | None:
    return UNCHANGED if draft.content is None else None


def _remove_popped(args: list[bytes], reply: bytes, cluster_format: int) -> Commands:
    reader = hiredis.Reader()
    reader.feed(reply)
    found = reader.gets()
    members = [found] if isinstance(found, bytes) else list(found or ())
    start = [b"SPOP", args[1], CHOSEN] if cluster_format >= WITH_REPORTED_EVENTS else [b"SREM", args[1]]
    return [[*start, *members]] if members else []


SADD = ScriptForm(unchanged_replies=(ZERO,))
SREM = ScriptForm(_remove_from_missing, unchanged_replies=(ZERO,))
SCARD = ScriptForm(partial(count_elements, SET))
SPOP = ScriptForm(rewrite=_remove_popped)
