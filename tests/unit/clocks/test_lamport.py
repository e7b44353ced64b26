import msgspec
import pytest

from comity.clocks import LamportTime


def test_receive_advances_past_local_and_remote_counter() -> None:
    assert LamportTime(3, 1).receive(LamportTime(7, 2)) == LamportTime(8, 1)
    assert LamportTime(7, 1).receive(LamportTime(3, 2)) == LamportTime(8, 1)


def test_equal_counters_are_ordered_by_node() -> None:
    assert LamportTime(4, 1) < LamportTime(4, 2) < LamportTime(5, 1)


def test_negative_counter_is_rejected_on_construction_and_decoding() -> None:
    with pytest.raises(ValueError, match="0 or more"):
        LamportTime(-1, 1)
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode([-1, 1]), type=LamportTime)
