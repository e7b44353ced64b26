"""The cache of rows does not keep those that were deleted."""

import pytest
from tests.support.state_machines import Log, Replica


@pytest.mark.parametrize("kept", [200, 2000], ids=["trim-rebuilds", "trim-cuts"])
def test_queue_of_constant_length_keeps_a_constant_number_of_rows_cached(kept):
    replica, cached = Replica(Log()), []
    replica.run([b"RPUSH", b"queue", *[b"job"] * kept])
    for _ in range(20):
        replica.run([b"RPUSH", b"queue", *[b"job"] * 500])
        replica.flush()
        replica.run([b"LTRIM", b"queue", b"%d" % -kept, b"-1"])
        replica.flush()
        rows = replica.machine.context.rows
        cached.append(len(rows.hot) + len(rows.cold))
    assert cached[-1] <= 1.5 * cached[1]
