"""Runs the CLI in this process and captures its output."""

from __future__ import annotations

import pytest

from comity.cli.main import main


def run_cli(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[object, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(words)
    out, err = capsys.readouterr()
    return ended.value.code, out, err
