"""How long a batch waits for the clients that were just answered."""

from comity.node.groups.log.linger import MAX_LINGER_NS, BatchLinger
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

NOW_NS = 100 * MILLISECOND_NS


def after_answering(count, latency_ns=2 * MILLISECOND_NS):
    linger = BatchLinger()
    linger.on_answered(NOW_NS, NOW_NS - latency_ns, count, 0)
    return linger


def batch_size(linger, arrivals, interval_ns=25_000):
    """Return how many commands wait when lingering ends, or None if it outlasts the arrivals."""
    waiting = 0
    for count in arrivals:
        waiting += count
        if not linger.is_lingering(waiting):
            linger.tick(NOW_NS + waiting * interval_ns, waiting)
            if not linger.is_lingering(waiting):
                return waiting
    return None


def test_a_single_client_never_waits():
    assert after_answering(1).until_ns == NEVER


def test_a_batch_waits_for_all_clients_that_return_in_bursts():
    assert batch_size(after_answering(64), [8] * 8) == 64


def test_a_batch_waits_for_about_a_quarter_of_slow_clients():
    assert batch_size(after_answering(64), [1] * 64) == 17


def test_a_batch_waits_for_all_clients_that_return_one_by_one_but_quickly():
    assert batch_size(after_answering(64), [1] * 64, interval_ns=10_000) == 64


def test_the_wait_is_limited_by_the_last_latency_and_a_maximum():
    assert after_answering(64).until_ns == NOW_NS + 2 * MILLISECOND_NS
    assert after_answering(64, 50 * MILLISECOND_NS).until_ns == NOW_NS + MAX_LINGER_NS


def test_a_burst_does_not_extend_the_wait():
    linger = after_answering(64)
    linger.tick(linger.until_ns, 32)
    assert not linger.is_lingering(32)


def test_clients_that_never_return_delay_few_batches():
    linger, delayed = BatchLinger(), 0
    for number in range(1, 1001):
        linger.on_answered(number * NOW_NS, number * NOW_NS - MILLISECOND_NS, 8, 0)
        if linger.until_ns != NEVER:
            delayed += 1
            linger.tick(linger.until_ns, 0)
    assert 0 < delayed < 25
