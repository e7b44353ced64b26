"""COMITY.COMMIT, which commits a transaction whose only participant is a group in an external backend.

Such a group keeps no locks or votes. Unlike the steps of two-phase commit, the command must not be repeated.
"""

from comity.store.command import command
from comity.store.commands.two_phase import DECIDE, decide, prepare
from comity.store.old_formats import WITH_BACKEND_TRANSACTIONS
from comity.store.state.context import CommandContext
from comity.store.state.txn_table import TxnTable

COMMIT = b"COMITY.COMMIT"


def commit(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.COMMIT name version watches commands: vote as COMITY.PREPARE does, and apply a yes at once."""
    txns, ctx.txns = ctx.txns, TxnTable()
    try:
        vote = prepare(ctx, args)
        decide(ctx, [DECIDE, args[1], b"%d" % vote.startswith(b"$"), b"0"])
        return vote
    finally:
        ctx.txns = txns


# fmt: off
COMMANDS = (
    command(
        "COMITY.COMMIT name version watches commands", 5, "write internal", commit, "transactions", "7.0.0",
        "Commit a transaction in an external backend", min_format=WITH_BACKEND_TRANSACTIONS,
    ),
)
# fmt: on
