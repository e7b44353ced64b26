"""Mutants that mistake an abandoned history for the present one."""

from collections.abc import Callable

from comity.node.feed.confirmations import Confirmations
from comity.node.feed.cursors import Cursor
from comity.node.feed.gathering import Result
from comity.protocols.raft import elections
from comity.protocols.raft.follower import RaftFollower
from comity.replica.logged import DurableLog
from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.store.feed.records import Page

NO_FALSE_REPLY = "a node that remembers an abandoned history gives no false reply"
NO_SILENT_GAP = "a cursor from an abandoned history is rejected"


def confirm_at_once(_: Confirmations, __: object, ___: int, done: Callable[[Result], None]) -> None:
    done(Page(0, False, 0, True, []))


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=(replacement,), workload="rewinds")


MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "restored-servers-repeat-terms",
        "the first election after a start takes the next term, as it did in the abandoned history",
        NO_FALSE_REPLY,
        (elections, "MAX_TERM_STEP", 1),
    ),
    _mutant(
        "reads-at-foreign-index",
        "a follower serves a read at the leader's index, although its own entry there has another term",
        NO_FALSE_REPLY,
        (RaftFollower, "may_read_at", always(True)),
    ),
    _mutant(
        "compacted-entries-on-trust",
        "a follower does not compare the leader's entries with what it has compacted",
        NO_FALSE_REPLY,
        (DurableLog, "check_entry", always(None)),
    ),
    _mutant(
        "cursor-ignores-digests",
        "a cursor is checked by its positions alone",
        NO_SILENT_GAP,
        (Cursor, "agrees_with", always(True)),
    ),
    _mutant(
        "feed-read-unconfirmed",
        "a node delivers the events of its replica without asking whether the others share them",
        NO_FALSE_REPLY,
        (Confirmations, "request", confirm_at_once),
    ),
)
