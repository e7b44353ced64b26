"""The names of the consistency models and the implications between them.

The same names are used by `--model`, the JSON output and the docs. The models are defined in
docs/reference/consistency-models.md, which the tests' brute-force checkers implement literally.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from comity.checkers.verdict import Status

SINGLE_OBJECT_MODELS: Final = (
    "linearizable",
    "sequential",
    "causal",
    "causal-convergence",
    "pram",
    "read-your-writes",
    "monotonic-reads",
    "monotonic-writes",
    "writes-follow-reads",
    "eventual",
)
"""Non-transactional models. Each precedes the models that it implies, but some pairs are incomparable."""

TRANSACTIONAL_MODELS: Final = (
    "strict-serializable",
    "strong-session-serializable",
    "serializable",
    "strong-snapshot-isolation",
    "strong-session-snapshot-isolation",
    "snapshot-isolation",
    "parallel-snapshot-isolation",
    "repeatable-read",
    "cursor-stability",
    "monotonic-atomic-view",
    "read-atomic",
    "read-committed",
    "read-uncommitted",
)
"""Transactional isolation levels, in display order.

This is not a ranking: serializability and strong snapshot isolation, for example, are incomparable. `IMPLIES`
defines which level is stronger than which.
"""

MODELS: Final = (*SINGLE_OBJECT_MODELS, *TRANSACTIONAL_MODELS)

OPT_IN_MODELS: Final = ("regular", "safe")
"""Register models that are checked only when requested by name."""

IMPLIES: Final[Mapping[str, tuple[str, ...]]] = {
    "linearizable": ("sequential", "regular"),
    "sequential": ("causal", "causal-convergence"),
    "causal": ("pram", "writes-follow-reads"),
    "causal-convergence": ("eventual",),
    "pram": ("read-your-writes", "monotonic-reads", "monotonic-writes"),
    "read-your-writes": ("eventual",),
    "monotonic-reads": ("eventual",),
    "monotonic-writes": ("eventual",),
    "writes-follow-reads": ("eventual",),
    "eventual": (),
    "regular": ("safe",),
    "safe": (),
    "strict-serializable": ("strong-session-serializable", "strong-snapshot-isolation"),
    "strong-session-serializable": ("serializable", "strong-session-snapshot-isolation"),
    "serializable": ("snapshot-isolation", "repeatable-read"),
    "strong-snapshot-isolation": ("strong-session-snapshot-isolation",),
    "strong-session-snapshot-isolation": ("snapshot-isolation",),
    "snapshot-isolation": ("parallel-snapshot-isolation",),
    "parallel-snapshot-isolation": ("read-atomic", "cursor-stability"),
    "repeatable-read": ("cursor-stability", "monotonic-atomic-view"),
    "cursor-stability": ("read-committed",),
    "monotonic-atomic-view": ("read-committed",),
    "read-atomic": ("monotonic-atomic-view",),
    "read-committed": ("read-uncommitted",),
    "read-uncommitted": (),
}
"""Maps each model to the models that it directly implies.

Only the safety part of `eventual` is implied; agreement of the final reads is checked separately.
"""


MODELS_BY_READ_LEVEL: Final[Mapping[str, tuple[str, ...]]] = {
    "sequential": ("sequential",),
    "causal": (
        "causal-convergence",
        "read-your-writes",
        "monotonic-reads",
        "monotonic-writes",
        "writes-follow-reads",
    ),
    "session": ("read-your-writes", "monotonic-reads", "monotonic-writes", "writes-follow-reads"),
    "eventual": ("eventual",),
}
"""Maps each of comity's read levels below linearizable to the models that client histories must satisfy.

The `causal` level is causal+ (Lloyd et al. 2011): replicas must converge, so conflicting writes get one
global order, and a client that read the losing write later sees the winner. That is `causal-convergence`, not
causal memory, which the checkers call `causal`.
"""


def weaker_than(model: str) -> frozenset[str]:
    """Return every model that `model` implies, including itself."""
    found: set[str] = set()
    waiting = [model]
    while waiting:
        name = waiting.pop()
        if name not in found:
            found.add(name)
            waiting.extend(IMPLIES[name])
    return frozenset(found)


def strongest(models: Mapping[str, Status]) -> list[str]:
    """Return the valid models that no other valid model implies, in the order of `MODELS`, followed by
    regular and safe.
    """
    valid = [name for name in (*MODELS, *OPT_IN_MODELS) if models.get(name) is Status.VALID]
    implied = {weaker for name in valid for weaker in weaker_than(name) - {name}}
    return [name for name in valid if name not in implied]


def violated_by(models: Iterable[str]) -> frozenset[str]:
    """Return the models in `MODELS` that equal or imply one of the violated `models`, and so are violated
    too.
    """
    broken = set(models)
    return frozenset(name for name in MODELS if weaker_than(name) & broken)
