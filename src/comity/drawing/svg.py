"""Helpers for generating SVG diagrams in a common style, with escaped text and rounded numbers.

Diagrams use light colours, and `DARK` maps each grey to its dark-mode equivalent. Other colours work in both
modes. Write `white` for anything that must stay white.
"""

import re
from collections.abc import Iterable, Mapping
from xml.sax.saxutils import escape

FONT = "ui-sans-serif,-apple-system,'Segoe UI',Roboto,'Helvetica Neue',Arial,sans-serif"
STYLE = (
    f"text{{font:12px {FONT};fill:#495057}}.title{{font-size:17px;font-weight:600;fill:#212529}}"
    ".head{font-size:13px;font-weight:600;fill:#212529}.small{font-size:11px;fill:#868e96}"
)

DARK = {
    "#fff": "#161b22",
    "#212529": "#f0f3f6",
    "#495057": "#c4ccd4",
    "#868e96": "#929ba5",
    "#adb5bd": "#6b747e",
    "#ced4da": "#4a525b",
    "#dee2e6": "#3a424b",
    "#f1f3f5": "#262d35",
}
"""The dark-mode replacement for each grey."""

_COLOUR = re.compile(r"#[0-9a-f]{3,6}\b")
_RULE = re.compile(r"[^{}]+\{[^{}]*\}")
_NOT_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


class Markup(str):
    """A string that is already SVG markup. Any other string is escaped when it is put into an element."""

    __slots__ = ()


def element(name: str, *inside: str, **attributes: str | float) -> Markup:
    """Return an SVG element with the children `inside`.

    In attribute names, a trailing `_` is dropped and any other becomes `-`. Attributes with the value "" are
    omitted.
    """
    given = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{_attribute(value)}"'
        for key, value in attributes.items()
        if value != ""
    )
    content = "".join(each if isinstance(each, Markup) else _escaped(each) for each in inside)
    return Markup(f"<{name}{given}>{content}</{name}>" if content else f"<{name}{given}/>")


def _attribute(value: str | float) -> str:
    return escape(value, {'"': "&quot;"}) if isinstance(value, str) else f"{round(value, 2):.10g}"


def _escaped(content: str) -> str:
    """Escape text for XML, replacing characters that XML forbids with U+FFFD."""
    return escape(_NOT_XML.sub("\ufffd", content))


def _tooltip(tooltip: str) -> list[Markup]:
    return [element("title", tooltip)] if tooltip else []


def rect(x: float, y: float, width: float, height: float, tooltip: str = "", **style: str | float) -> Markup:
    """Return a rectangle with an optional tooltip."""
    return element("rect", *_tooltip(tooltip), x=x, y=y, width=width, height=height, **style)


def circle(x: float, y: float, radius: float, tooltip: str = "", **style: str | float) -> Markup:
    """Return a circle with an optional tooltip."""
    return element("circle", *_tooltip(tooltip), cx=x, cy=y, r=radius, **style)


def path(d: str, tooltip: str = "", **style: str | float) -> Markup:
    """Return a path with an optional tooltip."""
    return element("path", *_tooltip(tooltip), d=d, **style)


def text(x: float, y: float, content: str, kind: str = "", anchor: str = "", **style: str | float) -> Markup:
    """Return a text element with the CSS class `kind`. `anchor` may be "middle" or "end"."""
    return element("text", content, x=x, y=y, class_=kind, text_anchor=anchor, **style)


def document(
    width: float,
    height: float,
    title: str,
    parts: Iterable[Markup],
    style: str = "",
    dark: Mapping[str, str] = DARK,
) -> str:
    """Return a complete SVG document whose background is a rounded rectangle.

    `style` adds CSS rules to `STYLE`. `dark` adds dark-mode colours to `DARK`, but only for CSS rules, and
    not for `fill` and `stroke` attributes.
    """
    stylesheet = STYLE + style
    lines = [
        element("title", title),
        f"<style>{stylesheet}\n{_dark_mode_rules(stylesheet, {**DARK, **dark})}</style>",
        rect(0.5, 0.5, width - 1, height - 1, rx=10, fill="#fff", stroke="#dee2e6"),
        *parts,
    ]
    inside = Markup("\n" + "\n".join(lines) + "\n")
    view = f"0 0 {width:.0f} {height:.0f}"
    size = {"width": f"{width:.0f}", "height": f"{height:.0f}"}
    return element("svg", inside, xmlns="http://www.w3.org/2000/svg", viewBox=view, **size, role="img") + "\n"


def _dark_mode_rules(stylesheet: str, dark: Mapping[str, str]) -> str:
    """Return the dark-mode CSS: every rule with a mapped colour, and rules for grey fills and strokes."""

    def darkened(rule: str) -> str:
        return _COLOUR.sub(lambda colour: dark.get(colour[0], colour[0]), rule)

    rules = [darkened(rule) for rule in _RULE.findall(stylesheet) if darkened(rule) != rule]
    for light, ink in DARK.items():
        rules += [f'[fill="{light}"]{{fill:{ink}}}', f'[stroke="{light}"]{{stroke:{ink}}}']
    return f"@media(prefers-color-scheme:dark){{{''.join(rules)}}}"
