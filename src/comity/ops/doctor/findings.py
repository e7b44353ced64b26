"""The result type of the checks of `comity doctor`."""

from typing import NamedTuple

FINE, WARNING, PROBLEM = "ok", "warning", "problem"


class Finding(NamedTuple):
    """The result of a check. The level `PROBLEM` makes `comity doctor` exit with code 1, for example if a
    node cannot serve, an alert is active or a check could not run. A `WARNING` does not.
    """

    level: str
    subject: str
    text: str
    remedy: str = ""


def check_result(failed: bool, level: str, subject: str, text: str, remedy: str) -> Finding:
    """Return a finding with `level` and `remedy` if the check failed, or else an OK finding with the same
    text.
    """
    return Finding(level, subject, text, remedy) if failed else Finding(FINE, subject, text)
