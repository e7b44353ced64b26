"""Measure the failure detectors: the table and the plot of docs/learning/failure-detectors.md.

    python tools/docs/failure_detectors.py            # about 2.5 minutes on one core
    python tools/docs/failure_detectors.py --check    # exit 1 and say what is out of date, small sizes only

Only the table between the markers is generated.
"""

import gc
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from comity.measure.detectors import SIZES, Row, markdown, measure, plot

ROOT = Path(__file__).resolve().parents[2]
PAGE = Path("docs/learning/failure-detectors.md")
PICTURE = Path("docs/images/detectors.svg")
TABLE_SIZES = (3, 100, 1000)
"""The cluster sizes in the table. The plot has all of them."""
SMALL = (3,)
"""The cluster sizes that --check measures. They take seconds, and suffice to detect an outdated table."""

BLOCK = re.compile(
    r"(?P<begin><!-- make docs: measured -->\n).*?(?P<end><!-- end of what make docs made -->\n)", re.DOTALL
)


def made(rows: Sequence[Row]) -> dict[Path, str]:
    """Return the content of every generated file by path."""
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    if len(BLOCK.findall(text)) != 1:
        raise ValueError(f"{PAGE} must have one pair of markers for the table")
    table = markdown([row for row in rows if row.nodes in TABLE_SIZES])
    page = BLOCK.sub(lambda match: f"{match['begin']}\n{table}\n{match['end']}", text)
    return {PAGE: page, PICTURE: plot(rows)}


def stale(rows: Sequence[Row]) -> list[str]:
    """Return the table lines for these rows that are missing from the page."""
    there = (ROOT / PAGE).read_text(encoding="utf-8").splitlines()
    return [line for line in markdown(rows).splitlines() if line not in there]


def main(arguments: list[str]) -> int:
    """Update the outdated files, or with --check only report them."""
    if arguments == ["--check"]:
        lines = stale(measure(SMALL))
        for line in lines:
            print(f"{PAGE} is out of date, run make docs: expected this line:\n{line}")
        return 1 if lines else 0
    # The run creates millions of acyclic objects, and the cycle collector would take a third of the time.
    gc.disable()
    for path, text in made(measure(SIZES)).items():
        there = ROOT / path
        if not there.is_file() or there.read_text(encoding="utf-8") != text:
            there.parent.mkdir(parents=True, exist_ok=True)
            there.write_text(text, encoding="utf-8")
            print(path)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
