"""A simulated node delays and joins messages as the server does."""

import pytest

from comity.node.runtime.turn import Turn
from comity.simulator.runtime.delaying_output import DelayingOutput

A, B, C = ((7, 0, body) for body in (b"a", b"b", b"c"))


@pytest.fixture
def timers():
    return []


@pytest.fixture
def output(timers):
    """An output in which two messages wait for node 2."""
    output = DelayingOutput(lambda sequence, frame: None, lambda *timer: timers.append(timer))
    for envelope in (A, B):
        output.functions.send_within(2, envelope, 1_500_000)
        output.functions.broadcast((3,), envelope)
    assert output.take().frames == [(3, [A]), (3, [B])]
    return output


def test_timer_sends_the_waiting_messages_in_one_frame(output, timers):
    ((delay_ns, fire),) = timers
    fire()
    assert (delay_ns, output.take().frames) == (2_000_000, [(2, [A, B])])


def test_waiting_messages_precede_a_broadcast_and_their_timer_is_cancelled(output, timers):
    output.functions.broadcast((2,), C)
    output.functions.send_within(2, A, 0)
    timers[0][1]()
    assert output.take().frames == [(2, [A, B]), (2, [C])]


def test_waiting_messages_precede_the_frames_of_a_step(output):
    output.functions.send([(2, [C])])
    assert output.take().frames == [(2, [A, B]), (2, [C])]


def test_waiting_messages_precede_the_frames_of_a_turn(output):
    turn = Turn()
    output.release_before(turn)
    assert not turn.frames
    turn.frames = [(2, [C])]
    output.release_before(turn)
    assert turn.frames == [(2, [A, B]), (2, [C])]
