"""Decides when each group next needs to run, so that idle groups cost nothing."""

from __future__ import annotations

from heapq import heappop, heappush

from comity.node.groups.base import ActiveGroup
from comity.node.groups.local import Replica
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER


class GroupScheduler:
    """The deadlines of all groups of a node."""

    def __init__(self, context: NodeContext, directory: KeyRouter) -> None:
        self.context = context
        self.router = directory
        self.heap: list[tuple[int, int]] = [(NEVER, 0)]
        """Pairs of a deadline and a group's key. Each group has an entry at or before its real deadline.
        Entries that are too early are harmless, so postponing a deadline costs nothing. The initial entry
        is never due, so the heap is never empty."""

    def schedule(self, group: ActiveGroup) -> None:
        """Add a heap entry for the group if its deadline is now earlier than its existing entry."""
        deadline_ns = group.deadline_ns()
        if deadline_ns < group.scheduled_ns:
            group.scheduled_ns = deadline_ns
            heappush(self.heap, (deadline_ns, group.key))

    def on_input(self, group: Replica) -> None:
        """Include a group in the next turn if a peer's message or a disk write has given its core work."""
        if group.key in self.context.dirty_groups:
            return
        core = group.core
        if core.busy or (group.machine.full if group.keyed else group.core.leader != group.leader):
            self.context.dirty_groups[group.key] = None
        elif core.deadline_ns < group.scheduled_ns:
            self.schedule(group)

    def on_timer(self) -> None:
        """Wake the groups whose deadlines have passed."""
        now_ns, heap = self.context.now_ns, self.heap
        while heap[0][0] <= now_ns:
            deadline_ns, key = heappop(heap)
            group = self.router.by_schedule_key(key)
            if group is None or deadline_ns != group.scheduled_ns:
                continue  # The group was dropped, or an earlier entry replaced this one.
            group.scheduled_ns = deadline_ns = group.deadline_ns()
            if deadline_ns <= now_ns:
                group.scheduled_ns = NEVER
                group.on_timer(now_ns)
                self.context.dirty_groups[key] = None
            elif deadline_ns < NEVER:
                heappush(heap, (deadline_ns, key))
