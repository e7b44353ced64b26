"""An explicit-state model checker for protocols. See `docs/verifying/model-checker.md`.

`model` is what people write, and `models` has four of them; `cores` makes one of a real core, whose states
`fingerprint` tells apart. `judge` knows what was promised. `reactions` asks a model each question once,
`space` puts the answers together to states of the world, `search` walks them, and `story` tells a run.
"""

from comity.explorer.checker import Operation, Violation
from comity.explorer.model import Bounds, Model, Node, Turn, Unexplorable
from comity.explorer.search import Result, explore

__all__ = ["Bounds", "Model", "Node", "Operation", "Result", "Turn", "Unexplorable", "Violation", "explore"]
