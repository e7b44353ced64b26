"""The SVG images in the docs are legible in light and dark themes."""

import re
from pathlib import Path
from xml.etree import ElementTree

import pytest
from benchmarks import chart

from comity.drawing.svg import DARK, document

IMAGES = Path(__file__).parents[2] / "docs" / "images"
SHARED = [path for path in IMAGES.glob("*.svg") if path.name != "demo.svg"]
"""Images drawn with `drawing.svg`. The terminal demo is always dark, and the tour has its own style."""


@pytest.mark.parametrize("path", [*SHARED, *IMAGES.glob("tour/*.svg")], ids=lambda path: path.name)
def test_every_image_has_dark_theme(path: Path) -> None:
    assert "prefers-color-scheme" in path.read_text()


@pytest.mark.parametrize("path", SHARED, ids=lambda path: path.name)
def test_every_grey_has_dark_theme_replacement(path: Path) -> None:
    named = set(re.findall(r'(?:fill|stroke)="(#[0-9a-f]+)"', path.read_text()))
    greys = {colour for colour in named if _is_grey(colour)}
    assert greys
    assert greys <= set(DARK)


def _is_grey(colour: str) -> bool:
    digits = colour[1:] if len(colour) == 7 else "".join(2 * digit for digit in colour[1:])
    parts = [int(digits[start : start + 2], 16) for start in (0, 2, 4)]
    return max(parts) - min(parts) < 24


def test_custom_style_is_darkened_except_named_white() -> None:
    drawn = document(10, 10, "t", [], ".a{stroke:#fff}.b{fill:white}")
    dark = drawn.partition("prefers-color-scheme:dark")[2]
    assert f".a{{stroke:{DARK['#fff']}}}" in dark
    assert ".b" not in dark


def test_benchmark_dots_do_not_overlap_labels() -> None:
    """A round can be much faster than the median, so its dot can lie beyond the bar."""
    rounds = [{"per_second": each} for each in (1_000_000, 10.0, 5.0)]
    cells = {
        "comity": {"per_second": 10.0, "rounds": rounds},
        "etcd": {"per_second": 999_999.0, "rounds": []},
    }
    drawn = ElementTree.fromstring(chart.draw({}, {"set64": cells}, []))
    dots = [float(each.get("cx", "")) for each in drawn.iter() if each.tag.endswith("circle")]
    figures = [each for each in drawn.iter() if (each.text or "").endswith("/s")]
    assert len(dots) == 3
    assert len(figures) == 2
    letter = 7.0
    assert max(dots) + 2 < min(float(each.get("x", "")) - letter * len(each.text or "") for each in figures)
