"""Quorum sizes, and the consistency level that follows from them. Pure functions.

Gifford, "Weighted Voting for Replicated Data", SOSP 1979 (read and write quorums overlap if R + W > N);
DeCandia and others, "Dynamo", SOSP 2007, 4.5 and 4.6 (sloppy quorums); Attiya, Bar-Noy and Dolev, "Sharing
Memory Robustly in Message-Passing Systems", JACM 1995 (a read writes its result back).
"""

import msgspec

from comity.replica import EVENTUAL, LINEARIZABLE, SESSION

LAST_WRITER_WINS = "last-writer-wins"
SIBLINGS = "siblings"


class Quorums(msgspec.Struct, frozen=True):
    """Replication factor `n`, read quorum `r` and write quorum `w`."""

    n: int
    r: int
    w: int

    @property
    def overlap(self) -> bool:
        """Whether every read quorum intersects every write quorum."""
        return self.r + self.w > self.n

    @property
    def min_overlapping_read(self) -> int:
        """The smallest read quorum that intersects every write quorum."""
        return self.n - self.w + 1


class Promise(msgspec.Struct, frozen=True):
    """The strongest consistency level of a quorum configuration, with human-readable reasons."""

    level: str
    reasons: tuple[str, ...]


def majority(n: int) -> int:
    return n // 2 + 1


def quorums_of(nodes: int, n: int = 0, r: int = 0, w: int = 0) -> Quorums:
    """Return the effective quorums for a membership of `nodes` nodes.

    An `n` of 0 means all nodes, and an `r` or `w` of 0 a majority. Every value is capped at the number of
    replicas, which preserves R + W > N when there are fewer than `n` nodes.
    """
    held = min(n, nodes) if n else nodes
    return Quorums(held, min(r or majority(held), held), min(w or majority(held), held))


def quorum_promise(n: int, r: int, w: int, sloppy: bool, conflicts: str) -> Promise:
    """Return the strongest consistency level of a configuration. An `r` or `w` of 0 means a majority.

    Raises `ValueError` if `n`, `r` or `w` is out of range.
    """
    if n < 1:
        raise ValueError(f"n must be 1 or more, not {n}: in place of 0, pass the number of nodes")
    if not 0 <= r <= n or not 0 <= w <= n:
        raise ValueError(f"r ({r}) and w ({w}) must be 0 (a majority) to n ({n})")
    quorums = quorums_of(n, n, r, w)
    r, w = quorums.r, quorums.w
    reasons: list[str] = []
    level = LINEARIZABLE
    if quorums.overlap:
        reasons.append(f"R+W = {r + w} > N = {n}: a read sees every write acknowledged before it")
    else:
        level = EVENTUAL
        reasons.append(
            f"R+W = {r + w} <= N = {n}: a read may miss an acknowledged write until read repair or "
            f"anti-entropy has replicated it; raise R+W to {n + 1} (a {SESSION} read contacts "
            f"{quorums.min_overlapping_read} replicas)"
        )
    if 2 * w <= n:
        reasons.append(
            f"2W = {2 * w} <= N = {n}: two concurrent writes can both succeed without seeing each other"
        )
    if sloppy:
        level = EVENTUAL
        reasons.append(
            "sloppy quorums store writes on fallback nodes, so a read may miss an acknowledged write for "
            "any R+W; set sloppy=false"
        )
    if conflicts == SIBLINGS:
        if level == LINEARIZABLE:
            level = SESSION
        reasons.append(
            f"conflicts=siblings keeps concurrent writes as multiple values; set conflicts={LAST_WRITER_WINS}"
        )
    elif level == LINEARIZABLE:
        reasons.append(
            "each key is an atomic register (ABD) for reads, unconditional writes and deletes: quorums are "
            "strict, a write first fetches the highest version, and a read writes its result back"
        )
    if conflicts == LAST_WRITER_WINS and level != LINEARIZABLE:
        reasons.append(
            "last-writer-wins: the concurrent write with the latest timestamp overwrites the others, even "
            "if they were acknowledged"
        )
    crashes = n - max(r, w)
    reasons.append(f"reads and writes stay available while {crashes} of a key's {n} replicas are down")
    return Promise(level, tuple(reasons))


def override_error(quorums: Quorums, level: str, read_quorum: int, write_quorum: int) -> str:
    """Return why a request's quorum overrides (0 for none) are invalid at `level`, or "" if they are valid.

    Session and linearizable reads assume that every write has W acknowledgements. So at those levels a write
    may raise W but not lower it, and a read quorum must still overlap W.
    """
    if read_quorum < 0 or write_quorum < 0:
        return "a quorum must be 1 or more, or 0 for the keyspace's default"
    if read_quorum > quorums.n or write_quorum > quorums.n:
        return f"a quorum cannot exceed the {quorums.n} replicas of a key"
    if level not in {LINEARIZABLE, SESSION}:
        return ""
    if 0 < write_quorum < quorums.w:
        return (
            f"{level} reads require {quorums.w} acknowledgements of every write, not {write_quorum}: use "
            f"the keyspace's write quorum, or request {EVENTUAL}"
        )
    if 0 < read_quorum < quorums.min_overlapping_read:
        return (
            f"a read quorum of {read_quorum} and the keyspace's write quorum of {quorums.w} may not overlap "
            f"among {quorums.n} replicas: use a read quorum of {quorums.min_overlapping_read} for "
            f"{level}, or request {EVENTUAL}"
        )
    return ""
