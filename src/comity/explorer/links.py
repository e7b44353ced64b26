"""The state space of a model whose links keep order, as TCP connections do.

Only the oldest message of a link can arrive, and it is consumed even if the node ignores it: otherwise one
stale message would block the link, and hide everything behind it.

A link can stall for ever, but has no gaps unless a node at either end crashes. The crash puts a `LOSE` event
behind the messages in flight. The receiver gets any number of them, and can lose the rest in a step of its
own, which is cheaper than to branch on every combination at the crash.
"""

from collections.abc import Iterable
from itertools import groupby, takewhile

from comity.explorer.reactions import CRASH, LOSE, RECEIVE, InputEvent, LocalState, Reaction
from comity.explorer.space import CRASHES, DUPLICATES, Component, SharedState, StateSpace, Step

HAS_LOST = "has lost"
"""The method of an event without a sender that stays in a node's inbox once it has lost a message."""


def _links(inbox: Iterable[InputEvent]) -> list[list[InputEvent]]:
    """Split events by sender, keeping their order."""

    def sender(event: InputEvent) -> tuple[object, ...]:
        return event.arguments[:1]

    return [list(link) for _, link in groupby(sorted(inbox, key=sender), key=sender)]


class OrderedSpace(StateSpace):
    """A `StateSpace` in which an inbox lists each sender's messages, oldest first."""

    def apply(
        self, before: list[Component], shared: SharedState, step: Step
    ) -> tuple[list[Component], SharedState]:
        if step.event.method == CRASH:
            before = [self._with_broken_links(component, step.event) for component in before]
        return super().apply(before, shared, step)

    def is_stuck(self, components: list[Component], shared: SharedState) -> bool:
        # An inbox holds a message that can arrive, or else shows that one was lost.
        return not any(component.inbox for component in components) and super().is_stuck(components, shared)

    def _with_broken_links(self, component: Component, crash: InputEvent) -> Component:
        node = component.local.node_state.node
        senders = self.reactions.nodes if node == crash.node else (crash.node,)
        ends = [self.reactions.event(node, LOSE, sender) for sender in senders]
        return self._component(component.local, (*component.inbox, *ends))

    def _deliverable(self, component: Component) -> Iterable[InputEvent]:
        return [link[0] for link in _links(component.inbox) if link[0].method == RECEIVE]

    def _enabled_steps(self, component: Component, cost: str, number: int) -> list[Step]:
        steps, local = super()._enabled_steps(component, cost, number), component.local
        node = local.node_state.node
        index, unchanged = node.number - 1, Reaction(local)
        if cost == CRASHES and not steps:  # A crash that keeps the whole state still breaks the links.
            return [Step(index, self.reactions.event(node, CRASH), unchanged, cost, self._id_of((cost, ())))]
        if cost:
            return steps
        for message in self._deliverable(component):
            if not self.reactions.reaction_to(local, message):
                discard = Step(index, message, unchanged, "", 0, is_ignored=True)
                steps.append(self.known_steps.setdefault((local, message, ""), discard))
        for link in _links(component.inbox):
            if end := next((event for event in link if event.method == LOSE), None):
                lost = tuple(takewhile(lambda event: event.method == RECEIVE, link))
                steps.append(Step(index, end, unchanged, "", 0, lost=lost))
        return steps

    def _inbox_after(self, component: Component, step: Step) -> list[InputEvent]:
        inbox = list(component.inbox)
        arrived = [step.event] if step.event.method == RECEIVE and step.cost != DUPLICATES else []
        for message in (*arrived, *step.lost):
            inbox.remove(message)
        if step.lost and self.spec.deadlock_free:
            inbox.append(self.reactions.event(step.event.node, HAS_LOST))
        return inbox

    def _inbox(self, local: LocalState, messages: Iterable[InputEvent]) -> tuple[InputEvent, ...]:
        inbox = []
        for link in _links(messages):
            previous = LOSE  # A crash can lose nothing at the head of a link, or right behind another crash.
            for event in link:
                if event.method == RECEIVE:
                    self.sent_kinds.add(str(self.model.kind(event.arguments[1])))
                if event.method == RECEIVE or event.method != previous:
                    inbox.append(event)
                previous = event.method
        return tuple(inbox)

    def _numbered(self, inbox: tuple[InputEvent, ...]) -> list[tuple[InputEvent, int]]:
        return [(event, position) for link in _links(inbox) for position, event in enumerate(link)]
