"""Only the pages on upgrades, formats and benchmarks name a past release."""

import re
from pathlib import Path

import comity

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
EXEMPT = {"operating/upgrades", "reference/earlier-releases", "reference/formats", "reference/benchmarks"}


def test_other_pages_describe_only_the_present_release():
    past = set(re.findall(r"^## (\d+\.\d+\.\d+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
    past.discard(comity.__version__)
    assert past
    found = {
        (name, version)
        for page in DOCS.rglob("*.md")
        if (name := page.relative_to(DOCS).with_suffix("").as_posix()) not in EXEMPT
        for version in re.findall(r"\d+(?:\.\d+)+", page.read_text())
        if version in past
    }
    assert not found, "move these statements to the upgrade steps"
