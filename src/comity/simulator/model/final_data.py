"""Compares the model's data with the cluster's at the end of a round."""

from __future__ import annotations

from comity.simulator.generated.differences import mismatch
from comity.simulator.generated.replies import parse
from comity.simulator.generated.steps import Words
from comity.simulator.model.data import LIBRARIES, RECEIPTS, Data, Key, Stored
from comity.simulator.model.history import RoundHistory
from comity.simulator.model.server import Model, Request, Rules
from comity.store.values.value import HASH, LIST, SET, SORTED_SET, STREAM

_CLOCK_ID_DIGITS = 13
_READS = {
    HASH.number: b"HGETALL %b",
    LIST.number: b"LRANGE %b 0 -1",
    SET.number: b"SMEMBERS %b",
    SORTED_SET.number: b"ZRANGE %b 0 -1 WITHSCORES",
    STREAM.number: b"XINFO STREAM %b FULL COUNT 0",
}


def difference(model: Model, data: Data, history: RoundHistory) -> str | None:
    """Return how the data after a round differs from the model's `data`, or None if it does not.

    Values that are not identical may still differ only in their times, so the replies to reads decide.
    """
    for key in sorted(data.keys() | history.after.keys()):
        ours, theirs = history.after.get(key), data.get(key)
        if key[0] == RECEIPTS or ours == theirs:
            continue
        if key[0] == LIBRARIES:
            return f"the library {key[1].decode()} differs at the end"
        request = Request(_reads(model, key, ours or theirs, history.rules), key[0], is_transaction=True)
        got = next(model.outcomes(request, history.after, history.rules)).reply
        found = [
            mismatch([b"EXEC"], got, wanted.reply, request.commands)
            for wanted in model.outcomes(request, data, history.rules)
        ]
        if all(found):
            return f"at the end, in database {key[0]}, {found[0]}"
    return None


def _reads(model: Model, key: Key, stored: Stored | None, rules: Rules) -> list[Words]:
    """Return the commands that read all of a value."""
    assert stored is not None
    name = key[1]

    def read(*words: bytes) -> bytes:
        return next(model.outcomes(Request([list(words)], key[0]), {key: stored}, rules)).reply

    reads = [[b"PEXPIRETIME", name], (_READS.get(stored.kind, b"GET %b") % name).split()]
    if stored.kind == HASH.number and (fields := [item.text for item in parse(read(b"HKEYS", name)).items]):
        reads.append([b"HPEXPIRETIME", name, b"FIELDS", b"%d" % len(fields), *fields])
    if stored.kind == STREAM.number and (items := parse(read(b"XINFO", b"STREAM", name)).items):
        last_id = items[[item.text for item in items].index(b"last-generated-id") + 1].text
        if last_id.index(b"-") >= _CLOCK_ID_DIGITS:
            reads[1] = [b"XLEN", name]
    return reads
