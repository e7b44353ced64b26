"""The quorum arithmetic of `quorum` keyspaces (Gifford 1979)."""

from __future__ import annotations

from comity.blocks._arguments import integer
from comity.protocols.quorum.arithmetic import LAST_WRITER_WINS, Quorums, quorum_promise, quorums_of

__all__ = ["Quorums", "explain", "quorums"]


def quorums(n: int, *, r: int | None = None, w: int | None = None) -> Quorums:
    """Return the quorums for reading `r` and writing `w` of `n` replicas. Each is a majority by default."""
    integer("n", n)
    return quorums_of(
        n, r=0 if r is None else integer("r", r, high=n), w=0 if w is None else integer("w", w, high=n)
    )


def explain(sizes: Quorums) -> str:
    """Return what a `quorum` keyspace with these sizes guarantees, as lines of text for a person."""
    if not isinstance(sizes, Quorums):
        raise TypeError(f"explain takes the result of quorums(), not {sizes!r}")
    return "\n".join(quorum_promise(sizes.n, sizes.r, sizes.w, False, LAST_WRITER_WINS).reasons)
