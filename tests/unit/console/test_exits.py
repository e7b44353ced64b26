"""Exit codes tell a broken promise from everything else that may go wrong."""

from __future__ import annotations

import pytest

from comity.console import check, exits
from comity.console.main import main


def test_a_crash_is_not_taken_for_a_broken_promise(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fails(*_: object) -> int:
        raise RuntimeError("a fault of our own")

    monkeypatch.setattr(check, "_one", fails)
    with pytest.raises(SystemExit) as ended:
        main(["check", "history.jsonl"])
    assert ended.value.code == exits.CRASHED
    said = capsys.readouterr().err
    assert "RuntimeError: a fault of our own" in said
    assert said.splitlines()[-1].startswith("comity check crashed. This is a bug")


def test_of_several_answers_the_worst_is_told() -> None:
    assert exits.worst([exits.HELD, exits.UNDECIDED, exits.BROKEN]) == exits.BROKEN
    assert exits.worst([exits.HELD, exits.NOTHING_TESTED]) == exits.NOTHING_TESTED
    assert exits.worst([]) == exits.NOTHING_TESTED
