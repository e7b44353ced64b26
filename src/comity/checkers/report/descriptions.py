"""Report text: the headline, and one-line descriptions of the models and anomalies.

The precise definitions are in docs/reference/consistency-models.md.
"""

from collections.abc import Sequence
from typing import Final, Literal

from comity.checkers.analysis import Analysis
from comity.checkers.models import weaker_than
from comity.checkers.verdict import Status

MAX_LISTED_MODELS = 3
"""Maximum number of models listed in a headline before "N more"."""

Tone = Literal["valid", "violation", "unknown", ""]

MODEL_MEANINGS: Final = {
    "linearizable": "one total order of all operations respects real time and explains every response",
    "sequential": "one total order of all operations respects program order and explains every response",
    "causal": "each process sees its operations and all writes in an order that respects causality",
    "causal-convergence": "writes have one total order; a read returns the last write in its causal past",
    "pram": "each process sees the writes of every process in the order they were issued",
    "read-your-writes": "a process reads its own write or a later one",
    "monotonic-reads": "a process never reads an older value after a newer one",
    "monotonic-writes": "a process that sees a write also sees the writer's earlier writes",
    "writes-follow-reads": "a process that sees a write also sees what the writer had read",
    "eventual": "every value read was written, and final reads agree after writes stop",
    "strict-serializable": "one serial order of all transactions respects real time and explains every read",
    "strong-session-serializable": "serializable in an order that respects each process's program order",
    "serializable": "one serial order of all transactions explains every read",
    "strong-snapshot-isolation": "snapshot isolation in which each snapshot includes all earlier commits",
    "strong-session-snapshot-isolation": "snapshot isolation in which a process sees its own commits",
    "snapshot-isolation": "each transaction reads one snapshot; write-write conflicts abort",
    "parallel-snapshot-isolation": "snapshot isolation without a single global commit order",
    "repeatable-read": "the items that transactions read and write form no dependency cycle",
    "cursor-stability": "no update is lost between a transaction's read of a key and its write",
    "monotonic-atomic-view": "a transaction that sees one write of another then sees all of its writes",
    "read-atomic": "either all writes of a transaction are visible or none are",
    "read-committed": "no transaction reads an aborted or intermediate write",
    "read-uncommitted": "transactions do not overwrite each other in a cycle",
}
"""A one-line description of each model."""

_CYCLE_MEANINGS: Final = {
    "G0": "transactions overwrote each other's writes in a cycle",
    "G1c": "write and read dependencies between transactions form a cycle",
    "G-single": "a transaction saw some earlier writes and missed others (a cycle with one rw edge)",
    "G-nonadjacent": "a cycle without adjacent rw edges: no snapshots explain these reads",
    "G2-item": "a cycle with rw edges: no serial order explains these reads",
}

ANOMALY_MEANINGS: Final = {
    **_CYCLE_MEANINGS,
    **{f"{name}-process": f"{words}, counting program order" for name, words in _CYCLE_MEANINGS.items()},
    **{f"{name}-realtime": f"{words}, counting real-time order" for name, words in _CYCLE_MEANINGS.items()},
    "G1a": "a transaction read a value written by an aborted transaction",
    "G1b": "a transaction read an intermediate value that its writer later overwrote",
    "internal": "a transaction did not see its own earlier writes",
    "dirty-update": "a committed transaction built on a write of an aborted transaction",
    "lost-update": "two transactions updated the same version of a key, so one update was lost",
    "incompatible-order": "reads disagree about the order in which a key was written",
    "duplicate-elements": "a read returned the same element twice",
    "cyclic-versions": "the versions of a key form a cycle",
    "future-read": "a transaction read a value before writing it",
    "garbage-read": "a read returned a value that was never written",
    "fractured-read": "a transaction saw only some writes of another transaction",
    "vanishing-transaction": "a transaction saw one write of another transaction and then missed a second",
    "write-skew": "two transactions each read a key that the other then changed",
    "long-fork": "two writes were seen in opposite orders",
    "stale read": "a read returned an old value although a newer write must precede it",
    "thin-air read": "a read returned a value that no successful write produced",
    "future read": "a read returned a value before its write was invoked",
    "causality cycle": "causal dependencies form a cycle",
    "conflicting arbitration": "no single order of the writes explains all reads",
    "no sequential order": "no valid order preserves the program order of every process",
    "divergence": "final reads disagree after writes stopped",
    "lost own write": "a process did not see its own write",
    "non-monotonic read": "a process read an older value after a newer one",
    "writes out of order": "a process saw a write but missed an earlier write by the same writer",
    "write without what it followed": "a process saw a write but missed a write that it depends on",
}
"""A one-line description of each anomaly."""

_DISPLAY_NAMES: Final = {"pram": "PRAM"}
_HYPHENATED_MODELS: Final = {"read-your-writes", "writes-follow-reads"}


def display_name(model: str) -> str:
    """Return a model's name as written in prose."""
    if model in _HYPHENATED_MODELS:
        return model
    return _DISPLAY_NAMES.get(model, model.replace("-", " "))


def headline(analysis: Analysis) -> list[tuple[str, Tone]]:
    """Return a one-sentence summary of the analysis as (text, tone) fragments; the tone selects the
    colour.
    """
    if not analysis.tested:
        return [("Nothing was tested", "unknown"), (": no operation could have failed", "")]
    if analysis.status is Status.UNTESTED:
        return [("Convergence was not tested", "unknown")]
    broken = _weakest(analysis, Status.VIOLATION)
    undecided = _weakest(analysis, Status.UNKNOWN)
    pieces: list[tuple[str, Tone]] = []
    if analysis.strongest:
        pieces.append((_format_model_list(analysis.strongest, "and"), "valid"))
        if broken:
            pieces += [(", but not ", ""), (_format_model_list(broken, "or"), "violation")]
        if undecided:
            pieces += [("; undecided: " if broken else "; undecided whether ", "")]
            pieces.append((_format_model_list(undecided, "and" if broken else "or"), "unknown"))
    elif broken:
        at_bottom = any(weaker_than(model) == {model} for model in broken)
        pieces += [
            ("Not even " if at_bottom else "Not ", ""),
            (_format_model_list(broken, "or"), "violation"),
        ]
        if undecided:
            pieces += [("; undecided: ", ""), (_format_model_list(undecided, "and"), "unknown")]
    elif undecided:
        pieces += [("Undecided: ", ""), (_format_model_list(undecided, "and"), "unknown")]
    else:
        pieces.append(("No model was requested", ""))
    first, tone = pieces[0]
    return [(first[0].upper() + first[1:], tone), *pieces[1:]]


def _weakest(analysis: Analysis, status: Status) -> list[str]:
    """Return the models with `status` that imply no other model with that status."""
    those = [model for model, known in analysis.models.items() if known is status]
    return [model for model in those if not (weaker_than(model) - {model}) & set(those)]


def _format_model_list(models: Sequence[str], word: str) -> str:
    names = [display_name(model) for model in models[:MAX_LISTED_MODELS]]
    if len(models) > MAX_LISTED_MODELS:
        names.append(f"{len(models) - MAX_LISTED_MODELS} more")
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} {word} {names[-1]}"
