"""What a model asks for beyond safety: reachable states, freedom from deadlock, and ordered links."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from comity.explorer.model import Model, Node, Unexplorable

Condition = Callable[[Mapping[Node, Any]], object]
"""A test of the states of all nodes, which it receives as `Model.check` does."""


@dataclass(frozen=True, kw_only=True)
class Spec:
    """A model's further properties, and the kind of its links. Assign one to an attribute of the model.

    The checker finds it by its type, so the attribute can have any name. Raises `Unexplorable` for a field of
    the wrong type.
    """

    reachable: Mapping[str, Condition] = field(default_factory=dict)
    """Named conditions, each of which some execution must meet."""
    deadlock_free: bool = False
    """Whether a step must be possible in every state that is reached without losing a message. Crashes do not
    count as steps here. Timeouts and client operations do, even if the bounds allow no more of them.
    """
    proper_end: Condition | None = None
    """Which states without a possible step are not deadlocks. Requires `deadlock_free`."""
    ordered_links: bool = False
    """Whether the messages from one node to another arrive in the order in which they were sent."""

    def __post_init__(self) -> None:
        if not isinstance(self.reachable, Mapping) or not all(
            isinstance(name, str) and callable(condition) for name, condition in self.reachable.items()
        ):
            raise Unexplorable("`reachable` must be a dictionary from names to functions of the states")
        if not (isinstance(self.deadlock_free, bool) and isinstance(self.ordered_links, bool)):
            raise Unexplorable("`deadlock_free` and `ordered_links` must be True or False")
        if self.proper_end is not None and not (callable(self.proper_end) and self.deadlock_free):
            raise Unexplorable("`proper_end` must be a function of the states, and needs deadlock_free=True")


def spec_of(model: Model[Any]) -> Spec:
    """Return the model's `Spec`, or an empty one, without running its properties. Raises `Unexplorable`."""
    attributes = {name: inspect.getattr_static(model, name, None) for name in dir(model)}
    specs = {name: value for name, value in attributes.items() if issubclass(type(value), Spec)}
    if len(specs) > 1:
        raise Unexplorable(f"a model can have only one Spec, but this one has {' and '.join(specs)}")
    return next(iter(specs.values()), Spec())
