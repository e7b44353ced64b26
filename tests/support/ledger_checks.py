"""Checks the invariants of every replicated object's ledger after each entry."""

from contextlib import contextmanager
from unittest.mock import patch

from comity.blocks.replicated.protocol.ledger import Ledger


@contextmanager
def checked_ledgers():
    """The first violation is raised at the end, because a copy would catch it and merely stop."""
    apply, violations = Ledger.apply, []

    def apply_and_check(ledger, entry):
        decisions = apply(ledger, entry)
        try:
            ledger.check()
        except AssertionError as violation:
            violations.append(violation)
        return decisions

    with patch.object(Ledger, "apply", apply_and_check):
        yield
    if violations:
        raise violations[0]
