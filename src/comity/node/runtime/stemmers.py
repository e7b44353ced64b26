"""Which nodes have the stemmer that some search indexes need. See store/search/text/README.md."""

from dataclasses import dataclass, field


@dataclass(eq=False)
class Stemmers:
    """What the I/O driver has found on this node, and has heard in the handshakes of the others."""

    problem: str = ""
    """Why this node cannot stem, with the remedy. Empty if it can."""
    can_stem_by_peer: dict[int, bool] = field(default_factory=dict)
    """What each peer said in its last handshake. That holds until it restarts."""
