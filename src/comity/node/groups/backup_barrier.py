"""The backup barrier: briefly stops proposals in the logs that this node leads.

While all leaders hold the barrier, the ends of their logs form a consistent cut. Reads and earlier proposals
continue. The barrier writes nothing to the log.

The leaders tell each other that they have paused, so the pause does not depend on how far away the backup is.
The cut is the instant at which the last of them paused. Nodes that cannot reach each other are paused and
resumed by the backup itself.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.backup import BarrierPlan, JoinBarrier, LogPosition, Position
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, NodeId
from comity.units import MILLISECOND_NS, SECOND_NS

MAX_HOLD_NS = 50 * MILLISECOND_NS
"""The time after which a pause is lifted if the backup began it and did not end it."""
MIN_INTERVAL_NS = 100 * MILLISECOND_NS
"""The minimum interval between such pauses."""
PAUSE_COST, MAX_DEBT_NS = 3, SECOND_NS
"""A pause adds `PAUSE_COST` times its length to a debt that time pays off. No pause begins above the maximum,
so that repeated requests cannot starve writes.
"""
NOTICE_TIMEOUT_NS = SECOND_NS
"""How long a node waits to hear from all leaders."""
MAX_ROUNDS = 64
"""The number of barriers that are remembered. A backup's request may arrive after its barrier has ended."""

Positions = dict[int, LogPosition]


@dataclass(slots=True, eq=False)
class _Pause:
    """One pause of this node's proposals."""

    until_ns: int
    logs: dict[int, tuple[Position | None, bool]]
    """By group ID, the log's last (term, index) when the pause began, and whether this node led it then."""


@dataclass(slots=True)
class _Round:
    """The local state of one barrier among the nodes."""

    plan: BarrierPlan
    due_ns: int
    """When to begin or, after that, when to give up. `NEVER` once the round is over."""
    has_begun: bool = False
    pause: _Pause | None = None
    paused: set[NodeId] = field(default_factory=set)
    positions: Positions | None = None
    answer: Callable[[Positions | None], None] | None = None


@dataclass(eq=False)
class WriteBarrier:
    """The local part of the write barriers of all backups and exports."""

    context: NodeContext
    router: KeyRouter

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BACKUP_BARRIER, self.on_timer)
        self._rounds: dict[int, _Round] = {}
        self._pauses: list[_Pause] = []
        """The pauses that are in effect."""
        self._charged_ns = self._debt_paid_ns = 0
        """Until when pauses have been added to the debt, and when that will be paid off."""
        self._next_hold_ns = 0
        self._held: tuple[object, _Pause] | None = None
        """The last caller of `hold` and its pause, until that caller releases it."""

    # -- barriers among the nodes

    def join(self, request: JoinBarrier, answer: Callable[[Positions | None], None]) -> None:
        """Take part in a barrier, and pass its result to `answer`."""
        round_ = self._round(request.plan, request.delay_ms * MILLISECOND_NS)
        if round_.due_ns == NEVER or round_.answer is not None:
            answer(round_.positions)
        else:
            round_.answer = answer
        self.on_timer()

    def on_notice(self, _peer: NodeId, _group: int, notice: messages.BarrierNotice) -> None:
        """Handle a report that leaders have paused. They wait, so begin even without the backup's request."""
        round_ = self._round(notice.plan, 0)
        if round_.due_ns != NEVER:
            self._advance(round_, notice.paused)
        self.on_timer()

    def _round(self, plan: BarrierPlan, delay_ns: int) -> _Round:
        if plan.number not in self._rounds:
            if len(self._rounds) >= MAX_ROUNDS:
                self._end(self._rounds.pop(next(iter(self._rounds))))
            self._rounds[plan.number] = _Round(plan, self.context.now_ns + delay_ns)
        return self._rounds[plan.number]

    def _advance(self, round_: _Round, paused: Iterable[NodeId]) -> None:
        """Begin a round if necessary, and end it once all leaders are known to have paused."""
        context, plan = self.context, round_.plan
        round_.paused.update(paused)
        # A node that the others already count has paused before, and has since restarted or forgotten it.
        pauses = not round_.has_begun and context.node in plan.leaders and context.node not in round_.paused
        if not round_.has_begun:
            round_.has_begun, round_.due_ns = True, context.now_ns + NOTICE_TIMEOUT_NS
        if pauses:
            round_.pause = self._pause(plan.hold_ms * MILLISECOND_NS)
            round_.paused.add(context.node)
        is_complete = round_.paused.issuperset(plan.leaders)
        if pauses or is_complete:  # The second notice serves nodes that do not reach every leader.
            body = messages.encode(messages.BarrierNotice(plan, tuple(sorted(round_.paused))))
            for node in sorted(context.connected_peers.intersection(plan.nodes)):
                context.send(node, 0, messages.KIND_BARRIER, body)
        if is_complete:
            round_.positions = self._positions(round_.pause)
            self._end(round_)

    def _end(self, round_: _Round) -> None:
        if round_.pause is not None:
            round_.pause.until_ns = 0
        answer, round_.answer, round_.pause, round_.due_ns = round_.answer, None, None, NEVER
        if answer is not None:
            answer(round_.positions)

    # -- barriers that the backup ends

    def hold(self, owner: object) -> bool:
        """Stop proposals on behalf of `owner` and return True, or return False if the previous call was too
        recent.
        """
        if self.context.now_ns < self._next_hold_ns:
            return False
        self._held = owner, self._pause(MAX_HOLD_NS)
        self._next_hold_ns = self.context.now_ns + MIN_INTERVAL_NS
        self.on_timer()
        return True

    def release(self, owner: object) -> Positions:
        """End the pause that `owner` began, if any. In either case, return the position of each log."""
        if self._held is None or self._held[0] != owner:
            return self._positions(None)
        pause, self._held = self._held[1], None
        positions, pause.until_ns = self._positions(pause), 0
        self.on_timer()
        return positions

    # -- pauses

    def _pause(self, limit_ns: int) -> _Pause:
        """Note where the logs end, and stop proposals unless writes have waited too much of late."""
        now_ns = self.context.now_ns
        logs = {log.number: (_last_log_position(log), log.is_leader) for log in self.router.log_replicas()}
        pause = _Pause(now_ns + limit_ns, logs)
        self._charge()
        if self._debt_paid_ns <= now_ns + MAX_DEBT_NS:
            self._pauses.append(pause)
            self.context.groups_at_barrier = self.context.groups_at_barrier or {}
        return pause

    def _charge(self) -> None:
        since_ns, self._charged_ns = self._charged_ns, self.context.now_ns
        if self._pauses:
            paused_ns = min(self._charged_ns - since_ns, MAX_DEBT_NS)  # The process may have been frozen.
            self._debt_paid_ns = max(self._debt_paid_ns, since_ns) + PAUSE_COST * paused_ns

    def _positions(self, pause: _Pause | None) -> Positions:
        before, held = pause.logs if pause else {}, pause in self._pauses
        found = {}
        for log in self.router.log_replicas():
            end, leads, members = _last_log_position(log), log.is_leader, log.core.members
            applied = log.machine.applied_term, log.machine.applied
            ended, led = before.get(log.number, (None, False))
            voters = () if log.uses_views else tuple(filter(None, (members.voters, members.outgoing)))
            is_same_term = end is not None and ended is not None and end[0] == ended[0]
            still = end in (None, ended) or (held and led and leads and is_same_term)
            found[log.number] = LogPosition(end or applied, applied, leads, still, voters)
        return found

    def on_timer(self) -> None:
        """Begin or give up the rounds that are due, and resume proposals once no pause is left."""
        context = self.context
        for round_ in [each for each in self._rounds.values() if each.due_ns <= context.now_ns]:
            if round_.has_begun:
                self._end(round_)
            else:
                self._advance(round_, ())
        self._charge()
        self._pauses = [each for each in self._pauses if each.until_ns > context.now_ns]
        if not self._pauses:
            context.dirty_groups.update(context.groups_at_barrier or {})
            context.groups_at_barrier = None
        due = [each.until_ns for each in self._pauses] + [each.due_ns for each in self._rounds.values()]
        self.timer.set(min(due, default=NEVER))


def _last_log_position(log: LogReplicaBase) -> tuple[int, int] | None:
    """Return the (term, index) of the log's last entry, or None if the core does not report it. A core
    written before `Core.end` existed may use that name for something else.
    """
    end = log.core.end
    return end if isinstance(end, tuple) else None
