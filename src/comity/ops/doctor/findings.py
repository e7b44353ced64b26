"""What a check says."""

from __future__ import annotations

from typing import NamedTuple

FINE, WARNING, PROBLEM = "ok", "warning", "problem"


class Finding(NamedTuple):
    """A problem keeps a node from serving or puts data at risk; a warning can wait."""

    level: str
    subject: str
    text: str
    remedy: str = ""


def judged(wrong: bool, level: str, subject: str, text: str, remedy: str) -> Finding:
    """Of a figure that is told either way."""
    return Finding(level, subject, text, remedy) if wrong else Finding(FINE, subject, text)
