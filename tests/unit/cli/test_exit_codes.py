"""Exit codes distinguish a violated guarantee from other failures."""

import pytest

from comity.chaos import exit_codes
from comity.cli import check
from comity.cli.main import main


def test_crash_has_its_own_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fails(*_: object) -> int:
        raise RuntimeError("a fault of our own")

    monkeypatch.setattr(check, "_check_file", fails)
    with pytest.raises(SystemExit) as ended:
        main(["check", "history.jsonl"])
    assert ended.value.code == exit_codes.CRASHED
    output = capsys.readouterr().err
    assert "RuntimeError: a fault of our own" in output
    assert output.splitlines()[-1].startswith("comity check crashed. This is a bug")


def test_worst_of_several_exit_codes_is_chosen() -> None:
    assert exit_codes.worst([exit_codes.HELD, exit_codes.UNDECIDED, exit_codes.BROKEN]) == exit_codes.BROKEN
    assert exit_codes.worst([exit_codes.HELD, exit_codes.NOTHING_TESTED]) == exit_codes.NOTHING_TESTED
    assert exit_codes.worst([]) == exit_codes.NOTHING_TESTED
