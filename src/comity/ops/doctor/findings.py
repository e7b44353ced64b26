"""The result type of the checks of `comity doctor`."""

from __future__ import annotations

from typing import NamedTuple

FINE, WARNING, PROBLEM = "ok", "warning", "problem"


class Finding(NamedTuple):
    """The result of a check. A problem stops a node from serving or puts data at risk; a warning can wait."""

    level: str
    subject: str
    text: str
    remedy: str = ""


def check_result(failed: bool, level: str, subject: str, text: str, remedy: str) -> Finding:
    """Return a finding with `level` and `remedy` if the check failed, or else an OK finding with the same
    text.
    """
    return Finding(level, subject, text, remedy) if failed else Finding(FINE, subject, text)
