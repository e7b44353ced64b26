"""`assert check(...)` passes only for a valid history."""

import pytest

from comity.checkers import Recorder, analyse, check_history


@pytest.mark.parametrize("check", [check_history, analyse])
@pytest.mark.parametrize(("read", "is_valid"), [(1, True), (2, False)])
def test_result_is_true_only_if_valid(check, read, is_valid):
    recorder = Recorder()
    recorder.invoke(0, "write", "x", 1)
    recorder.ok(0, 1)
    recorder.invoke(0, "read", "x")
    recorder.ok(0, read)
    assert bool(check(recorder.history(), "register")) is is_valid
