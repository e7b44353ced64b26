"""Options for the points on which history formats disagree."""

from typing import Any, Literal

import msgspec

NilRead = Literal["initial", "wildcard"]
FailedCas = Literal["compare-failed", "did-not-happen"]


class Semantics(msgspec.Struct, frozen=True, kw_only=True):
    """How to interpret initial values, nil reads and failed compare-and-sets in a history."""

    initial: Any = None
    """The value of a register before any write. For multi-register, it may be a `Table` of values by key."""
    nil_read: NilRead = "initial"
    """Whether an ok read of nil observed the value nil ("initial") or matches any value ("wildcard")."""
    failed_cas: FailedCas = "did-not-happen"
    """Whether a failed compare-and-set observed a different value ("compare-failed") or is ignored
    ("did-not-happen").
    """
    alternative: Semantics | None = None
    """The other way to read a file that does not say what nil means. A verdict must hold under both."""
