"""Draws a history and its violation as a self-contained, static SVG timeline.

Time runs left to right in event order, with one lane per process. Each bar spans an operation's invocation
and completion; indeterminate operations are dashed and open-ended, and failed ones are struck through.
Numbered points show a linearization. Operations that cannot be ordered are red, and a dependency cycle is
drawn with arrows.
"""

from collections.abc import Sequence

from comity.checkers.analysis import Analysis
from comity.checkers.history import History
from comity.checkers.report.picture.drawing import draw
from comity.checkers.report.picture.selection import MAX_OPERATIONS, Selection, primary_violation
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Verdict

__all__ = ["MAX_OPERATIONS", "picture", "primary_violation"]


def picture(
    history: History,
    found: Analysis | Verdict,
    *,
    verdict: Verdict | None = None,
    title: str = "",
    semantics: Semantics | None = None,
    assumptions: Sequence[str] = (),
) -> str:
    """Return an SVG of `history` annotated with `found`, an analysis or a single verdict.

    `verdict` selects which verdict of an analysis to show; the default is `primary_violation`. `title`
    defaults to a summary of the result. `semantics` must match the analysis, and is used to find a
    linearization of a valid history. At most `MAX_OPERATIONS` operations around the violation are drawn, and
    the picture notes any omission. `assumptions` are printed below the legend.
    """
    shown = verdict or (primary_violation(found) if isinstance(found, Analysis) else found)
    analysis = found if isinstance(found, Analysis) else None
    return draw(Selection(history, analysis, shown, title, semantics or Semantics()), assumptions)
