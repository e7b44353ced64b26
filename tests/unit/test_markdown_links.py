"""Links in the Markdown files outside docs/, and the manual's index. MkDocs checks the other links."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("src", "tests", "deploy", "examples", "benchmarks")
PAGES = [*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in (ROOT / folder).rglob("*.md"))]


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", sorted(PAGES), ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_lead_to_existing_files_and_headings(page):
    broken = []
    for path, anchor in re.findall(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert broken == []


def linked_from(index):
    return {index.parent / path for path in re.findall(r"\]\(([\w/-]+\.md)[#)]", index.read_text())}


def test_index_of_the_manual_links_every_page():
    index = ROOT / "docs" / "README.md"
    own_indexes = [ROOT / "docs" / section / "README.md" for section in ("decisions", "library")]
    linked = {index}.union(*map(linked_from, [index, *own_indexes]))
    assert sorted(set(index.parent.rglob("*.md")) - linked) == []


def test_no_page_has_merge_conflict_markers():
    pages = [*PAGES, *(ROOT / "docs").rglob("*.md")]
    assert [page for page in pages if re.search(r"^(<{7}|>{7}) ", page.read_text(), re.MULTILINE)] == []
