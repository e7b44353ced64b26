"""Mutants that turn overload or contention into errors and long waits."""

from comity.node.clients.admission_window import AdmissionWindow
from comity.node.runtime.deadlines import Deadlines
from comity.node.txn.commit.claims import Claims
from comity.node.txn.transaction import Transaction
from comity.simulator.mutants.mutation import Mutant


def always_has_room(self: AdmissionWindow) -> bool:
    """Admit every request at once."""
    return True


def ignore_progress(self: Deadlines, queued_ns: int) -> None:
    """Count every deadline from the request's arrival."""


def keep_own_place(self: Claims, txn: Transaction) -> None:
    """Leave a transaction that has to wait at the place of its arrival."""
    txn.is_in_round = True


def keep_round_open(self: Claims, txn: Transaction) -> None:
    """Let new transactions join a round that has begun."""


MUTANTS = (
    Mutant(
        name="round-never-closes",
        wrong="A node's new transactions take the place of its running round, ahead of the other nodes",
        rule="A contended transaction waits for one round of each node",
        replacements=((Claims, "close_round", keep_round_open),),
        workload="load",
        theme="hot-keys",
    ),
    Mutant(
        name="rounds-not-shared",
        wrong="Each contended transaction has its own place in the queue, so few share a commit",
        rule="A contended transaction waits for one round of each node",
        replacements=((Claims, "join_round", keep_own_place),),
        workload="load",
        theme="hot-keys",
    ),
    Mutant(
        name="overload-times-out",
        wrong="A node admits all pipelined writes at once, and their time in its queue counts as a failure",
        rule="An overloaded shard makes clients wait, without errors",
        replacements=(
            (AdmissionWindow, "has_room", always_has_room),
            (Deadlines, "on_progress", ignore_progress),
        ),
        workload="load",
        theme="overload",
    ),
)
