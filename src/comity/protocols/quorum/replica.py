"""The replica role: it serves the queries and stores of coordinators, including its own node's."""

from comity.protocols.quorum.handoff import Handoff
from comity.protocols.quorum.messages import Answer, Store, Turn
from comity.protocols.quorum.versions import EMPTY_COPY, decode_copy, encode_copy
from comity.replica import NodeId
from comity.replica.registers import CLIENT

STRIP_VALUES_ABOVE_BYTES = 512
"""Values are stripped from the response to a tags-only query only above this size. For a smaller copy,
stripping them costs more than sending them.
"""


class Replica:
    """Answers queries from the local copies and hints, and merges stores into them."""

    def __init__(self, handoff: Handoff) -> None:
        self.handoff, self.hints, self.outbox = handoff, handoff.hints, handoff.outbox
        self.copies, self.report = handoff.copies, handoff.report

    def serve(self, now_ns: int, sender: NodeId, turn: Turn) -> None:
        """Handle a peer's stores and queries, and queue the responses."""
        stored: list[int] = []
        for store in turn.stores:
            if self.turn_budget_spent():
                break
            if self.accept_store(now_ns, sender, store) and store.number:
                stored.append(store.number)
        if stored:
            self.outbox.batch_for(sender).stored += stored
        if turn.asks:
            answers = self.outbox.batch_for(sender).answers
            for ask in turn.asks:
                if self.turn_budget_spent():
                    break
                answers.append(Answer(ask.number, self.read_copy(ask.key, ask.values)))

    def turn_budget_spent(self) -> bool:
        """Return True, and count the event, if this turn may make no more storage accesses.

        The remaining requests are then skipped, and their coordinators retransmit them.
        """
        if self.copies.cells.full:
            self.report.count("put_off")
            return True
        return False

    def accept_store(self, now_ns: int, sender: NodeId, store: Store) -> bool:
        """Merge a `Store` into the local copy, or keep it as a hint. Return True if it may be
        acknowledged.
        """
        copy = self.copies.decode_for_store(sender, store, store.cell)
        if copy is None:
            return False
        if not store.hint:
            return self.copies.accept(now_ns, sender, store, store.key, copy) is not None
        replicas = self.copies.placement.replicas(store.key)
        if not self.copies.options.sloppy or self.copies.node in replicas or store.hint not in replicas:
            self.report.drop(sender, store, "a hint for the wrong node")
            return False
        held = self.hints.store(store.hint, store.key, copy)
        self.handoff.arm_heartbeat(now_ns)
        return held

    def read_copy(self, key: bytes, values: bool) -> bytes | None:
        """Return the encoded local copy of `key`, merged with any hints.

        If `values` is false, the result may omit the values and keep only their tags.
        """
        cell = self.copies.cells.get(CLIENT + key)
        hints = self.hints
        hinted = hints.merged_for_key(key) if hints.by_target or hints.is_searching else EMPTY_COPY
        if not hinted.entries and (values or cell is None or len(cell) <= STRIP_VALUES_ABOVE_BYTES):
            return cell
        copy = self.copies.merge(decode_copy(cell), hinted)
        return encode_copy(copy if values else copy.without_values())
