"""Token counters expire, and fencing tokens still only grow."""

import pytest
from tests.support.lease_cluster import (
    COUNTER,
    DAY_MS,
    HOUR_MS,
    WEEK_MS,
    YEAR_MS,
    LeaseCluster,
    assert_increasing,
)

from comity.client.leases import Lease


@pytest.fixture
def node():
    return LeaseCluster()


def tokens_of(node, count=3):
    return [node.next_token(Lease) for _ in range(count)]


def test_tokens_grow_when_reacquired_within_a_second(node):
    node.step_clock(1000 - node.cluster.wall_ms % 1000)
    tokens = tokens_of(node, 20)
    assert len({token // 10**6 for token in tokens}) == 1
    assert_increasing(tokens)


def test_lease_leaves_no_key_a_week_after_its_last_token(node):
    tokens = tokens_of(node)
    node.step_clock(WEEK_MS - 1000)
    assert node.has_counter()
    node.step_clock(1000)
    assert node.call("KEYS *") == [b"tick"]
    assert_increasing(tokens + tokens_of(node))


def test_counter_ahead_of_the_clock_outlives_its_value(node):
    ahead = (node.cluster.wall_ms + YEAR_MS) * 1000
    node.call(f"SET {COUNTER} {ahead}")
    assert tokens_of(node, 2) == [ahead + 1, ahead + 2]
    assert node.call(f"PEXPIRETIME {COUNTER}") == ahead // 1000 + WEEK_MS


@pytest.mark.parametrize("step_ms", [2000, YEAR_MS])
@pytest.mark.parametrize("idle_ms", [0, 2 * WEEK_MS])
def test_tokens_grow_while_the_clock_is_behind_the_log(node, idle_ms, step_ms):
    tokens = tokens_of(node)
    node.step_clock(idle_ms)
    assert node.has_counter() == (not idle_ms)
    for by_ms in (-step_ms, step_ms):
        node.step_clock(by_ms)
        tokens += tokens_of(node)
    assert_increasing(tokens)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("acquires_before_the_fix", [False, True])
@pytest.mark.parametrize(
    ("error_ms", "lasts_ms"),
    [
        (60_000, 0),
        (YEAR_MS, 0),
        pytest.param(YEAR_MS, WEEK_MS - 2 * HOUR_MS, id="counter-keeps-its-expiry-time"),
        pytest.param(WEEK_MS - 60_000, WEEK_MS - 1000, id="counter-keeps-its-ttl"),
        pytest.param(WEEK_MS - 60_000, WEEK_MS, id="counter-has-expired"),
    ],
)
def test_tokens_grow_across_fix_clock(node, error_ms, lasts_ms, acquires_before_the_fix):
    tokens = tokens_of(node)
    node.step_clock(error_ms)
    tokens += tokens_of(node)
    node.step_clock(lasts_ms)
    node.step_clock(-error_ms)
    if acquires_before_the_fix:
        tokens += tokens_of(node)
    node.fix_clock()
    for idle_ms in (2000, WEEK_MS + DAY_MS):
        node.step_clock(idle_ms)
        tokens += tokens_of(node)
    node.step_clock(error_ms + 2 * WEEK_MS)
    assert not node.has_counter()
    assert_increasing(tokens + tokens_of(node))
