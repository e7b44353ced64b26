"""Read and write quorums (Gifford 1979), with the arithmetic of `quorum` keyspaces. All are immutable."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from comity.blocks._arguments import collection, integer
from comity.blocks._node_ids import NodeId, node_keys, warn_of_single_address
from comity.parsing.python_arguments import warn_caller, warn_of_weights
from comity.protocols.quorum import arithmetic
from comity.protocols.quorum.arithmetic import LAST_WRITER_WINS, majority, quorum_promise

__all__ = ["QuorumSystem", "Quorums", "explain", "quorums"]

_FAILURES = frozenset({"err", "error", "fail", "failed", "failure", "nack", "nak", "rejected", "timeout"})
_REPLIES = _FAILURES | {"ok", "ack", "success", "accepted", "yes"}
"""Words that are far more likely to be a node's reply than its ID."""


class Quorums(arithmetic.Quorums, frozen=True):
    """Quorums of `r` readers and `w` writers among `n` replicas, which need not overlap.

    Raises `ValueError` unless `r` and `w` are from 1 to `n`.
    """

    def __post_init__(self) -> None:
        integer("n", self.n)
        integer("r", self.r, high=self.n)
        integer("w", self.w, high=self.n)

    def has_read_quorum(self, responses: Iterable[NodeId]) -> bool:
        """Return True if `r` nodes have answered. See `QuorumSystem` for `responses`."""
        return _count(responses, self.n, None, is_write=False) >= self.r

    def has_write_quorum(self, responses: Iterable[NodeId]) -> bool:
        """Return True if `w` nodes have acknowledged. See `QuorumSystem` for `responses`."""
        return _count(responses, self.n, None, is_write=True) >= self.w


class QuorumSystem:
    """Quorums in which every read meets every earlier write.

    `n_replicas` is the number of replicas, or their IDs. `r` and `w` default to a majority, or to as many
    more as it takes to overlap the other. Raises `ValueError` unless r + w > n.

    `responses` are the IDs of the nodes that answered, or a mapping from their IDs to their replies. A node
    counts once. It does not count if its reply is an exception, or is `False` for a write. A node that cannot
    be a replica raises `ValueError`.
    """

    def __init__(
        self, n_replicas: int | Iterable[NodeId], *, r: int | None = None, w: int | None = None
    ) -> None:
        self._replicas: frozenset[int | str] | None = None
        if isinstance(n_replicas, Iterable):
            warn_of_weights("n_replicas", n_replicas)
            nodes = node_keys("n_replicas", n_replicas)
            self._replicas, n_replicas = frozenset(nodes), len(nodes)
            if len(self._replicas) < len(nodes):
                raise ValueError(f"the replicas must have distinct IDs: {nodes}")
        given = quorums(integer("n_replicas", n_replicas), r=r, w=w)
        self._sizes = Quorums(
            given.n,
            max(given.r, given.min_overlapping_read) if r is None else r,
            max(given.w, given.n - given.r + 1) if w is None else w,
        )
        if not self._sizes.overlap:
            raise ValueError(
                f"r + w must exceed {given.n}, or a read can miss a write: "
                f"to accept that, use Quorums({given.n}, {r}, {w})"
            )

    @property
    def n(self) -> int:
        """The number of replicas."""
        return self._sizes.n

    @property
    def read_quorum(self) -> int:
        """The number of replicas that a read needs."""
        return self._sizes.r

    @property
    def write_quorum(self) -> int:
        """The number of replicas that a write needs."""
        return self._sizes.w

    def has_read_quorum(self, responses: Iterable[NodeId]) -> bool:
        """Return True if enough replicas have answered a read. Pass their IDs, not their replies."""
        return _count(responses, self.n, self._replicas, is_write=False) >= self.read_quorum

    def has_write_quorum(self, responses: Iterable[NodeId]) -> bool:
        """Return True if enough replicas have acknowledged a write. Pass their IDs, not their replies."""
        return _count(responses, self.n, self._replicas, is_write=True) >= self.write_quorum

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, QuorumSystem):
            return NotImplemented
        return (self._sizes, self._replicas) == (other._sizes, other._replicas)

    def __hash__(self) -> int:
        return hash((self._sizes, self._replicas))

    def __repr__(self) -> str:
        replicas = self.n if self._replicas is None else sorted(self._replicas, key=str)
        return f"QuorumSystem({replicas}, r={self.read_quorum}, w={self.write_quorum})"


def _count(
    responses: Iterable[NodeId], n: int, replicas: frozenset[int | str] | None, *, is_write: bool
) -> int:
    replies = dict(responses) if isinstance(responses, Mapping) else None
    warn_of_single_address("responses", responses)
    given = collection("responses", responses if replies is None else replies)
    nodes = node_keys("responses", given)
    if replies is None and replicas is None:
        _check_not_replies(given)
    distinct = set(nodes)
    if replicas is not None and not distinct <= replicas:
        raise ValueError(f"responses must be IDs of replicas, unlike {sorted(distinct - replicas, key=str)}")
    if len(distinct) > n:
        raise ValueError(f"responses come from {len(distinct)} nodes, but there are only {n} replicas")
    if replies is None:
        return len(distinct)
    if is_write and (word := _first_word(replies.values(), _FAILURES)):
        warn_caller(
            f"the reply {word!r} counts as an acknowledgement: for a failure, pass False or an exception"
        )
    return len(
        {
            node
            for node, reply in zip(nodes, replies.values(), strict=True)
            if not isinstance(reply, BaseException) and not (is_write and reply is False)
        }
    )


def _check_not_replies(responses: list[NodeId]) -> None:
    """Look for replies in place of IDs, when there is no list of replicas to compare with."""
    if any(isinstance(each, tuple) for each in responses):
        raise TypeError(
            "a tuple in responses could be an address or a reply: "
            "pass a dict from node IDs to replies, or give QuorumSystem the replicas' IDs"
        )
    if word := _first_word(responses, _REPLIES):
        warn_caller(
            f"{word!r} counts as a node's ID: pass the IDs of the nodes that succeeded, not their replies"
        )


def _first_word(values: Iterable[object], words: frozenset[str]) -> str | None:
    texts = (each.decode("latin-1") if isinstance(each, bytes) else each for each in values)
    return next((each for each in texts if isinstance(each, str) and each.lower() in words), None)


def quorums(n: int, *, r: int | None = None, w: int | None = None) -> Quorums:
    """Return the quorums for reading `r` and writing `w` of `n` replicas. Each is a majority by default."""
    default = majority(integer("n", n))
    return Quorums(n, default if r is None else r, default if w is None else w)


def explain(sizes: Quorums) -> str:
    """Return what a `quorum` keyspace with these sizes guarantees, as lines of text for a person."""
    if not isinstance(sizes, arithmetic.Quorums):
        raise TypeError(f"explain takes the result of quorums(), not {sizes!r}")
    return "\n".join(quorum_promise(sizes.n, sizes.r, sizes.w, False, LAST_WRITER_WINS).reasons)
