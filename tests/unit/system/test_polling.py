"""`attempts` paces a loop, and ends it at a deadline."""

from types import SimpleNamespace

import pytest

from comity.system import polling


@pytest.mark.parametrize(
    ("timeout_s", "attempt_s", "starts_s"),
    [(0, 0, [0]), (5, 0, [0, 2, 4, 6]), (5, 1, [0, 3, 6]), (5, 9, [0])],
)
def test_last_attempt_is_the_first_that_ends_after_the_timeout(monkeypatch, timeout_s, attempt_s, starts_s):
    passed_s, seen_s = [], []
    clock = SimpleNamespace(monotonic=lambda: sum(passed_s), sleep=passed_s.append)
    monkeypatch.setattr(polling, "time", clock)
    for _ in polling.attempts(timeout_s, 2):
        seen_s.append(sum(passed_s))
        passed_s.append(attempt_s)
    assert seen_s == starts_s
    assert sum(passed_s) == starts_s[-1] + attempt_s
