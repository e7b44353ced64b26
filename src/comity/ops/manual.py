"""Reads the manual that is installed with comity. Messages cite it as `comity manual PAGE`."""

import re
from pathlib import Path

from comity.ops.errors import CommandError

CHANGELOG = "changelog"
"""The page with the upgrade steps of earlier releases. Its file is beside the manual's folder."""
_PACKAGE = Path(__file__).resolve().parents[1]
_FENCE_OR_HEADING = re.compile(r"^ *```.*?^ *```|^(#+) ([^\n]*)", re.DOTALL | re.MULTILINE)
"""Matches code blocks too, so that a comment in one is not taken for a heading."""


def folder() -> Path:
    """Return the manual's folder. A wheel has it inside the package, and a clone has it beside `src`."""
    for each in (_PACKAGE / "docs", _PACKAGE.parents[1] / "docs"):
        if any(each.rglob("*.md")):
            return each
    raise CommandError("this installation has no manual; read docs/ in comity's repository", 1)


def pages() -> dict[str, Path]:
    """Return the manual's files by page name, such as `operating/backup`."""
    top = folder()
    named = {file.relative_to(top).with_suffix("").as_posix(): file for file in sorted(top.rglob("*.md"))}
    return named | {CHANGELOG: top.with_name("CHANGELOG.md")}


def read(reference: str) -> str:
    """Return the Markdown of `PAGE` or `PAGE#SECTION`. Raise `CommandError` if there is no such text.

    The page may be written as in the manual's own links, and without its folder if that is unambiguous.
    A folder stands for its overview.
    """
    given, _, anchor = reference.partition("#")
    name = re.sub(r"^(\.\./|docs/)+|\.md$", "", given).replace("CHANGELOG", CHANGELOG)
    known = pages()
    found = [each for each in (name, f"{name}/README") if each in known]
    found = found or [each for each in known if each.endswith(f"/{name}")]
    if not found:
        raise CommandError(f"there is no page {given!r}; `comity manual` lists the pages", 2)
    if len(found) > 1:
        raise CommandError(f"{given!r} names several pages: {', '.join(found)}", 2)
    text = known[found[0]].read_text(encoding="utf-8")
    if not anchor:
        return text
    by_anchor = sections(text)
    if anchor not in by_anchor:
        raise CommandError(f"{found[0]} has no section {anchor!r}; it has {', '.join(by_anchor)}", 2)
    return by_anchor[anchor]


def title(file: Path) -> str:
    """Return the first heading of a page."""
    return file.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def sections(text: str, with_subsections: bool = True) -> dict[str, str]:
    """Return each section by the anchor that links use."""
    headings = [each for each in _FENCE_OR_HEADING.finditer(text) if each[1]]
    found: dict[str, str] = {}
    for at, heading in enumerate(headings):
        ends = (
            each for each in headings[at + 1 :] if not with_subsections or len(each[1]) <= len(heading[1])
        )
        end = next((each.start() for each in ends), None)
        anchor = re.sub(r"[^\w\- ]", "", heading[2]).lower().replace(" ", "-")
        found.setdefault(anchor, text[heading.start() : end])
    return found
