"""Decides when each group next needs to run, so that idle groups cost nothing."""

from heapq import heappop, heappush

from comity.node.groups.base import ActiveGroup
from comity.node.groups.local import Replica
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import ONLY_APPLY, NodeContext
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
        self.tentative_ns = NEVER
        """One more deadline, of the group `_tentative`. Unlike an entry of the heap, it can be postponed."""
        self._tentative: ActiveGroup | None = None
        context.timeout_extension.end_listeners.append(self._schedule_all)
        context.timeout_extension.tick_listeners.append(self._report_long_work)

    def schedule(self, group: ActiveGroup) -> None:
        """Add a heap entry for the group if its deadline is now earlier than its existing entry."""
        deadline_ns = group.deadline_ns()
        if deadline_ns < group.scheduled_ns:
            group.scheduled_ns = deadline_ns
            heappush(self.heap, (deadline_ns, group.key))

    def _schedule_all(self) -> None:
        for group in self.router.active_groups():
            self.schedule(group)

    def _report_long_work(self) -> None:
        for replica in self.router.replicas.values():
            replica.report_long_work()

    def set_tentative(self, group: ActiveGroup, deadline_ns: int) -> None:
        """Replace the group's tentative deadline: one that usually moves before it is due. A heap entry for
        it would wake the node in vain.
        """
        if group is not self._tentative:
            self._settle_tentative()
            self._tentative = group
        self.tentative_ns = deadline_ns

    def _settle_tentative(self) -> None:
        """Move the tentative deadline to the heap, unless its group was dropped."""
        group, self._tentative, self.tentative_ns = self._tentative, None, NEVER
        if group is not None and self.router.by_schedule_key(group.key) is group:
            self.schedule(group)

    def wakeup_ns(self, group: ActiveGroup) -> int:
        """Return the time at which the group's deadline is next examined."""
        return min(group.scheduled_ns, self.tentative_ns if group is self._tentative else NEVER)

    def on_input(self, group: Replica) -> None:
        """Include a group in the next turn if a peer's message or a disk write has given its core work."""
        if self.context.dirty_groups.get(group.key, ONLY_APPLY) is None:
            return
        core = group.core
        if core.busy or (group.machine.full if group.keyed else group.core.leader != group.leader):
            self.context.dirty_groups[group.key] = None
        elif core.deadline_ns < group.scheduled_ns:
            self.schedule(group)

    def on_timer(self) -> None:
        """Wake the groups whose deadlines have passed."""
        now_ns, heap = self.context.now_ns, self.heap
        if self.tentative_ns <= now_ns:
            self._settle_tentative()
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
