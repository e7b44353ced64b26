"""Assembles the HTML template that `report.html` fills in. The script inserts values as text, never as
markup.

Drawing a frame does not scan all operations. Those of one process do not overlap, so the script
binary-searches each row for the first visible one, and skips ahead when several share a pixel.
"""

from __future__ import annotations

from importlib.resources import files

_HERE = files(__package__)


def _part(name: str) -> str:
    return (_HERE / name).read_text(encoding="utf-8")


# Both files share one scope: page.js renders the summary and findings, timeline.js the timeline.
_SCRIPT = _part("page.js") + _part("timeline.js")
PAGE = _part("page.html").replace("/*STYLE*/", _part("page.css")).replace("/*SCRIPT*/", _SCRIPT)
"""The page template, with its style and script inlined."""
