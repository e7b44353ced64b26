"""One peek for all the workers that have lately returned to a busy queue.

Such a worker blocks behind the idle ones without an attempt, because they get the next elements anyway. The
local replica may be stale, so the worker may not get a null reply until a peek has found its keys missing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import starmap

from comity.node.dispatch.peeks import Peek
from comity.node.dispatch.waiters import Waiter, WaitKey
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

GATHER_NS = 50 * MILLISECOND_NS
MAX_UNCHECKED_NS = 250 * MILLISECOND_NS
"""If the peeks keep finding data for this long, a worker makes its own attempt."""


@dataclass(eq=False)
class SharedPeeks:
    """The waiters with `is_unchecked`. The keys of each are in one local replica."""

    context: NodeContext
    router: KeyRouter
    retry: Callable[[Waiter], None]
    advance_timer: Callable[[int], None]
    due_ns: int = NEVER
    """The time at which `start` must be called."""
    _waiters: dict[tuple[WaitKey, ...], list[Waiter]] = field(default_factory=dict)

    def add(self, waiter: Waiter) -> None:
        """Include a waiter in the next peek at its keys."""
        waiter.is_unchecked = True
        self._waiters.setdefault(waiter.keys, []).append(waiter)
        if self.due_ns == NEVER:
            self.due_ns = self.context.now_ns + GATHER_NS
            self.advance_timer(self.due_ns)

    def start(self) -> None:
        """Send the peeks."""
        gathered, self._waiters, self.due_ns = self._waiters, {}, NEVER
        for keys, waiters in gathered.items():
            if waiters := [each for each in waiters if each.is_unchecked]:
                group = self.router.serving_handle(keys[0][0])
                if group is waiters[0].request.executor and all(starmap(self.router.still_owns, keys)):
                    done = partial(self._on_peeked, group, waiters)
                    Peek(self.context, self.router, {group: [key for _, key in keys]}, {}, True, done).start()
                else:
                    for waiter in waiters:
                        self.retry(waiter)

    def _on_peeked(self, group: GroupHandle, waiters: list[Waiter], peek: Peek) -> None:
        for waiter in waiters:
            if not waiter.is_unchecked:
                continue
            if peek.is_empty:
                waiter.is_unchecked, waiter.found_nothing = False, True
                group.advance_session(waiter.request.session)
            elif peek.error or self.context.now_ns - waiter.request.arrived_ns >= MAX_UNCHECKED_NS:
                self.retry(waiter)
            else:
                self.add(waiter)
