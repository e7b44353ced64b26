"""Receipts of processes with one node ID, whose commits arrive late and whose clocks may be wrong."""

import random
from collections import Counter

import pytest

from comity.protocols.engine.contract import ANY, Commit, Row, Space
from comity.protocols.engine.receipts import GUARD, KEEP_MS, Receipts
from comity.simulator.runtime.external_backend import SimulatedEngine


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [0, 3 * KEEP_MS])
def test_verdict_is_never_wrong_and_is_unknown_only_with_a_wrong_clock(skew_ms):
    rng, engine, space = random.Random(1), SimulatedEngine(), Space("shared", 1)
    engine.fence(space)
    processes = [Receipts() for _ in range(3)]
    in_transit, unsettled, applied, verdicts = [], [], set(), {}
    for step in range(6000):
        if in_transit and rng.random() < 0.4:
            token, commit = in_transit.pop(rng.randrange(len(in_transit)))
            if not engine.commit(space, commit):
                applied.add(token)
        elif unsettled and rng.random() < 0.6:
            process, receipt = unsettled.pop(rng.randrange(len(unsettled)))
            verdicts[receipt.token] = verdict = receipt.settle(engine, space)
            assert receipt.settle(engine, space) == verdict
            if verdict is not None:
                process.release(receipt, is_done=verdict)
        else:
            process, now_ms = rng.choice(processes), 9 * KEEP_MS + step * 10_000
            (guard,) = engine.read(space, [GUARD])
            receipt = process.issue(guard, rng.randbytes(12), now_ms + rng.choice([0] * 9 + [skew_ms]))
            in_transit.append((receipt.token, receipt.added_to(Commit({}, (), (), [Row(b"k", b"", ANY)]))))
            unsettled.append((process, receipt))
    assert all(verdict in (None, token in applied) for token, verdict in verdicts.items())
    counts = Counter(verdicts.values())
    assert min(counts[True], counts[False]) > 100
    assert bool(counts[None]) == bool(skew_ms)
    assert len(engine.rows[space.name]) < 30
