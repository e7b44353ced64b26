"""A receipt gives the right verdict whenever its delayed commit arrives, also while it is being settled."""

import pytest

from comity.protocols.engine.contract import ANY, Commit, Row, Space, Unavailable
from comity.protocols.engine.receipts import GUARD, KEEP_MS, Receipts
from comity.simulator.runtime.external_backend import SimulatedEngine


@pytest.mark.parametrize("arrival", ["before", "during", "after"])
def test_verdict_agrees_with_the_data_and_can_be_repeated(arrival):
    engine, space, receipts = SimulatedEngine(), Space("shared", 1), Receipts()
    engine.fence(space)
    (guard,) = engine.read(space, [GUARD])
    receipt = receipts.issue(guard, b"token", 9 * KEEP_MS)
    delayed = receipt.added_to(Commit({}, (), (), [Row(b"k", b"v", ANY)]))

    def overtaken_commit(_, verdict):
        del engine.commit
        engine.commit(space, delayed)
        return engine.commit(space, verdict)

    if arrival == "before":
        engine.commit(space, delayed)
    elif arrival == "during":
        engine.commit = overtaken_commit
        with pytest.raises(Unavailable):
            receipt.settle(engine, space)
    is_done = arrival != "after"
    for _ in range(2):
        assert receipt.settle(engine, space) is is_done
        engine.commit(space, delayed)
        assert [row.value for row in engine.read(space, [b"k"])] == [b"v" if is_done else None]
