"""A migration's batches shrink when their size delays clients, but not when the disk or the network does."""

from comity.node.control.migration.batch_size import MAX_BATCH, BatchSize


def sizes(size: BatchSize, base_ms: float, ms_per_key: float) -> list[int]:
    """Return the last 100 of 700 batch sizes, if the latency is linear in the size."""
    found = []
    for _ in range(700):
        size.on_answered(int(1e6 * (base_ms + ms_per_key * size.keys)))
        found.append(size.keys)
    return found[-100:]


def test_batches_are_large_when_every_commit_is_slow() -> None:
    assert min(sizes(BatchSize(), base_ms=30, ms_per_key=0.01)) == MAX_BATCH


def test_batches_stay_near_ten_milliseconds_when_keys_are_expensive() -> None:
    assert max(sizes(BatchSize(), base_ms=1, ms_per_key=0.1)) <= 96


def test_slow_period_does_not_permit_large_batches_afterwards() -> None:
    size = BatchSize()
    sizes(size, base_ms=500, ms_per_key=0.1)
    assert max(sizes(size, base_ms=1, ms_per_key=0.1)) <= 96
