"""A wave holds a shard's commands only for as long as that pays."""

from types import SimpleNamespace

import pytest

from comity.node.groups.log.waves import (
    MAX_SLOW_WAVE_NS,
    MAX_WAVE_NS,
    MIN_WAVE_COMMANDS,
    WAVE_NS_PER_COMMAND,
    Waves,
)
from comity.node.runtime.timers import TimerQueue


def wave_in_flight(commands):
    context = SimpleNamespace(
        now_ns=0,
        timers=TimerQueue(),
        dirty_groups={},
        round_trip_ns={},
        flow=SimpleNamespace(distance_ns=lambda: 0),
    )
    wave = Waves(context, None).writes
    wave.on_sent(1, commands - 1)
    wave.on_sent(2, 1)
    context.now_ns = 1000
    return wave, context


def test_few_commands_in_flight_hold_back_no_shard():
    wave, _ = wave_in_flight(MIN_WAVE_COMMANDS - 1)
    assert not wave.holds(3)


def test_held_shard_runs_once_the_answered_clients_have_returned():
    wave, context = wave_in_flight(MIN_WAVE_COMMANDS)
    wave.on_answered(1)
    wave.on_answered(2)
    wave.on_submitted(MIN_WAVE_COMMANDS - 1)
    assert wave.holds(3)
    wave.on_submitted(1)
    assert list(context.dirty_groups) == [3]
    assert not wave.holds(3)


def test_wave_waits_for_the_clients_of_a_merged_command_but_not_for_the_last_stragglers():
    wave, context = wave_in_flight(2)
    wave.on_merged(3, 30)
    wave.on_sent(3, 1)
    context.now_ns += 1000
    calls = []
    wave.when_open(lambda: calls.append("open"))
    for key in (1, 2, 3):
        wave.on_answered(key)
    wave.on_submitted(29)
    assert not calls
    wave.on_submitted(1)
    assert calls == ["open"]


def test_stalled_shard_releases_the_others_and_suspends_the_next_wave():
    wave, context = wave_in_flight(MIN_WAVE_COMMANDS)
    assert wave.holds(3)
    context.now_ns = MAX_WAVE_NS
    context.timers.fire_due(context.now_ns)
    assert list(context.dirty_groups) == [3]
    wave.on_sent(3, MIN_WAVE_COMMANDS)
    wave.on_sent(4, 1)
    context.now_ns += 1
    assert not wave.holds(5)


def test_commands_that_arrive_during_a_wave_give_it_more_time():
    wave, context = wave_in_flight(MIN_WAVE_COMMANDS)
    wave.on_submitted(1)
    for commands, holds in ((MIN_WAVE_COMMANDS, True), (MIN_WAVE_COMMANDS + 1, False)):
        context.now_ns = commands * WAVE_NS_PER_COMMAND
        context.timers.fire_due(context.now_ns)
        assert wave.holds(3) == holds


@pytest.mark.parametrize("is_merged", [False, True])
def test_slow_clients_suspend_the_linger_unless_transactions_were_merged(is_merged):
    wave, context = wave_in_flight(MIN_WAVE_COMMANDS)
    wave.on_answered(1)
    wave.on_answered(2)
    context.now_ns = MAX_WAVE_NS
    context.timers.fire_due(context.now_ns)
    wave.on_merged(1, 1 + is_merged)
    wave.on_sent(1, MIN_WAVE_COMMANDS)
    wave.on_sent(2, 1)
    context.now_ns += 1000
    wave.on_answered(1)
    wave.on_answered(2)
    assert wave.holds(3) == is_merged


@pytest.mark.parametrize(
    ("is_near", "slow_shards", "holds"), [(True, 3, True), (False, 3, False), (True, 1, False)]
)
def test_wave_gets_more_time_only_if_most_shards_are_slow_and_near(is_near, slow_shards, holds):
    wave, context = wave_in_flight(2)
    context.flow.distance_ns = lambda: 0 if is_near else MAX_WAVE_NS
    for key in [0, 1, 2] * 30:
        wave.on_sent(key, 1)
        context.now_ns += 2 * MAX_WAVE_NS if key < slow_shards else 1000
        wave.on_answered(key)
    assert (wave.max_linger_ns() == MAX_WAVE_NS) == holds
    wave.on_sent(1, MIN_WAVE_COMMANDS)
    wave.on_sent(2, 1)
    for expected in (holds, False):
        context.now_ns += MAX_SLOW_WAVE_NS // 2
        context.timers.fire_due(context.now_ns)
        assert wave.holds(3) == expected
