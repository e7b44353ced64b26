"""Real threads in lock step: one has the baton, and hands it back to the loop whenever it would block.

A blocked thread waits for a condition, which the loop tests between its steps. So locks, queues and sockets
need not announce a change. A runnable thread gets its turn after a seeded delay, as a callback of its
process, and so not during a pause.
"""

import math
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.callbacks import Callback, LoopState
from comity.blocks.programs.core.preemption import MAX_STALL_NS, Call, Stalls, calling_stack
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.process.lives import Life, current_life
from comity.blocks.programs.process.signals import Signals
from comity.blocks.programs.threads.blocked_tasks import BlockedTasks, may_run_inside
from comity.blocks.programs.threads.kept_threads import calling_modules, keeper_of
from comity.blocks.programs.threads.strands import Strand
from comity.system.forks import never_destroy
from comity.units import MICROSECOND_NS, SECOND_NS

DELAY_NS = 100 * MICROSECOND_NS
SLOW_DELAY_NS = 2000 * MICROSECOND_NS
SLOW_SHARE = 0.02
SWITCHED_SHARE = 0.3
"""The share of calls that need not wait before which a thread gives up its turn."""
FREE_POLLS = 100
"""How many waits of no length in a row take no time. The next one does, so that polling sees time pass."""


class Turn(Callback):
    """A callback that hands the baton to a thread."""

    __slots__ = ()


class _Alarm:
    """A timeout in the simulator's queue, which must not keep a thread alive once it is cancelled."""

    __slots__ = ("action",)

    def __init__(self, action: Callable[[], None]) -> None:
        self.action: Callable[[], None] | None = action

    def ring(self) -> None:
        if self.action is not None:
            self.action()


class Threads:
    """Schedules the threads of all processes. `tasks` waits on behalf of a coroutine or callback."""

    def __init__(self, loop: LoopState, tasks: BlockedTasks) -> None:
        self._loop, self._tasks = loop, tasks
        self.strands: dict[threading.Thread, Strand] = {}
        """The threads that have not ended."""
        self.current: Strand | None = None
        """The thread that has the baton, or None while the loop has it."""
        self.ident = 0
        """`threading.get_ident` of the thread that has the baton."""
        self.holds_file_lock: Callable[[], bool] = bool
        """Whether the calling coroutine's process holds a lock of SQLite."""
        self.chores: list[Callable[[], None]] = []
        """What must run on the loop's thread before anything else."""
        self._substitutes, self._random = Substitutes(), random.Random(0)
        self._stalls = Stalls(self._random)
        self._waiting: dict[Strand, Callable[[], bool] | None] = {}
        self._killed: list[Strand] = []
        self._polls = 0

    @contextmanager
    def serving(self, substitutes: Substitutes, delays: random.Random) -> Iterator[None]:
        """Schedule the threads of one run."""
        self._substitutes, self._random = substitutes, delays
        self._stalls = Stalls(delays)
        self.ident, self._polls = threading.get_ident(), 0
        try:
            yield
        finally:
            self._substitutes = Substitutes()
            self.holds_file_lock = bool

    # -- for the code that has the baton

    def wait(self, is_done: Callable[[], bool] | None, timeout_s: float | None = None) -> bool:
        """Block the caller in virtual time until `is_done()`, and return False if the timeout comes first.

        `is_done` is called often, on any thread, and must have no effects. None waits for the timeout.
        """
        strand, world = self.current, self._loop.world
        if strand is not None and strand.life.is_over and not strand.is_done:
            strand.die()  # It has killed its own process.
        if is_done is not None and is_done():
            return True
        if strand is not None and strand.is_done:
            return False  # A finalizer of a thread-local object.
        if timeout_s is not None and timeout_s <= 0:
            self._polls += 1
            if self._polls <= FREE_POLLS or strand is None:
                return False
            timeout_s = DELAY_NS / SECOND_NS
        end_ns = None
        if timeout_s is not None and timeout_s < threading.TIMEOUT_MAX:
            end_ns = world.now_ns + math.ceil(timeout_s * SECOND_NS)
        if (signals := self.own_signals()) is None:
            return self._block(strand, is_done, end_ns)
        while self._block(strand, lambda: signals.is_due or (is_done is not None and is_done()), end_ns):
            if not signals.is_due:
                return True
            self.handle_signals()  # The wait resumes unless a handler raises, as in PEP 475.
        return False

    def give_way(self, call: Call) -> int:
        """Let others run, or a fault strike, before a call that need not wait.

        A coroutine does not stall at a send, which instead must arrive later by the nanoseconds returned.
        """
        strand = self.current
        life = current_life() if strand is None else strand.life
        if life is None or life.is_over:
            return 0
        if strand is None:
            is_in_callback = bool(self._tasks.limits) and not life.is_blocked  # Otherwise it is a finalizer.
            return self._give_way_in_task(life, call) if is_in_callback else 0
        if not strand.is_done:
            if stall_ns := self._reach(call, life):
                self._stall(strand, stall_ns)
            elif life.is_paused or self._random.random() < SWITCHED_SHARE:
                self._stall(strand, 1)
            self.handle_signals()
        return 0

    def has_rival(self) -> bool:
        """Return whether another thread of the caller's process could take a lock first."""
        strand = self.current
        if strand is None:
            life = current_life()
            return any(each.life is life and each not in self._waiting for each in self.strands.values())
        return strand.life.signals.main_thread is not strand.thread or any(
            other.life is strand.life and other is not strand for other in self.strands.values()
        )

    def _give_way_in_task(self, life: Life, call: Call) -> int:
        """No other task of its process runs meanwhile. See `blocked_tasks` for why others may not either."""
        now_ns = self._loop.world.now_ns
        if call is Call.LOCK:
            if self._random.random() < SWITCHED_SHARE:
                self._stall_task(DELAY_NS, lambda _: True)
            return 0
        stall_ns = self._reach(call, life)
        if call is Call.SEND:
            return max(stall_ns, life.paused_until_ns - now_ns)
        life.uses_sqlite_in_tasks = True
        # With a lock, it could not continue while the coroutine of another process waits for that.
        if stall_ns and not (life.is_test or self.holds_file_lock()):
            self._stall_task(stall_ns, lambda other: not may_run_inside(life, other))
        return 0

    def _reach(self, call: Call, life: Life) -> int:
        """Spring the traps before a call, and return for how many nanoseconds it stalls."""
        stall_ns = self.meet(call, life, calling_stack())
        if life.is_over:
            self.die()
        return stall_ns

    def meet(self, call: Call, life: Life, stack: int) -> int:
        """Do the part of `_reach` that a forked child leaves to its parent."""
        rarity, now_ns = self._stalls.visit(stack), self._loop.world.now_ns
        if call is Call.LOCK:
            return self._stalls.draw_ns(call, rarity, life.allowance, now_ns)
        place, follows_commit = f"before {call.value}", False
        if call is Call.SEND and life.has_just_committed:
            place, follows_commit = "between a SQLite commit and a send", True
            life.has_just_committed = False
        for trap in list(life.traps):
            if trap.is_sprung(rarity, follows_commit=follows_commit):
                life.spring(trap, place)
        return self._stalls.draw_ns(call, rarity, life.allowance, now_ns)

    def _stall_task(
        self, stall_ns: int, is_kept_out: Callable[[Life], bool], is_over: Callable[[], bool] = bool
    ) -> None:
        world = self._loop.world
        world.at(end_ns := world.now_ns + stall_ns, lambda: None)  # So that the loop looks then.
        self._tasks.stall(lambda: world.now_ns >= end_ns or is_over(), is_kept_out)

    def _stall(self, strand: Strand, stall_ns: int) -> None:
        shown = hooks.shown_loop()  # A stall must not change what the thread sees.
        self._block(strand, None, self._loop.world.now_ns + stall_ns)
        hooks.show_loop(shown)

    def own_signals(self) -> Signals | None:
        """Return the signals of the caller's process, if the caller is its main thread."""
        strand = self.current
        life = current_life() if strand is None else strand.life
        if life is None or life.signals.main_thread is not (strand and strand.thread):
            return None
        return life.signals

    def handle_signals(self) -> None:
        """Handle the signals that are due, if the caller is a main thread. One may end it here."""
        if (signals := self.own_signals()) is not None and signals.handle():
            self.die()

    def die(self) -> None:
        """Run no more of the caller, whose process has ended."""
        if self.current is not None:
            self.current.die()
        else:
            self._tasks.block(bool)

    def _block(self, strand: Strand | None, is_done: Callable[[], bool] | None, end_ns: int | None) -> bool:
        world, alarm = self._loop.world, _Alarm(partial(self._release, strand))
        if end_ns is not None:
            world.at(end_ns, alarm.ring)

        def is_over() -> bool:
            return (end_ns is not None and world.now_ns >= end_ns) or (is_done is not None and is_done())

        if strand is None:
            if (life := current_life()) is not None:
                life.has_blocked = True
            if self.holds_file_lock():  # A coroutine that waited for it inside this call would wait in vain.
                self._stall_task(MAX_STALL_NS, lambda _: True, is_over)
            self._tasks.block(is_over)
        else:
            strand.last_steps[alarm] = partial(setattr, alarm, "action", None)
            hooks.show_loop(None)
            while not is_over():  # Another thread may have been quicker.
                self._waiting[strand] = is_done
                strand.park()
            strand.last_steps.pop(alarm)()
        return is_done is not None and is_done()

    def start(
        self, thread: threading.Thread, life: Life, start: Callable[[threading.Thread], None]
    ) -> Strand:
        """Add a thread to a process. `start` is the real method."""
        strand = Strand(thread, life)
        with self._substitutes.suspended():
            strand.start(start)
        self.strands[thread] = strand
        if life.is_over:
            self._kill(strand)
        else:
            life.endings[strand] = partial(self._kill, strand)
            self._schedule(strand)
        return strand

    def refuse_sharing(self, what: str, owner: Life, lock: object = None) -> None:
        """Fail the run if the caller is a thread of another process than `owner`. `what` is like "a lock".

        A `lock` counts only if a module of the program keeps it. The test may pass one, as it may a queue.
        """
        if (strand := self.current) is None or strand.life.machine is owner.machine:
            return
        if lock is not None:
            if (keeper := keeper_of(lock, calling_modules(self._loop.shared_packages))) is None:
                return
            what = f"{what} in {keeper}"
        error = RuntimeError(
            f"process {strand.life.machine.name} shares {what} with process {owner.machine.name} "
            f"({strand.place()}). Real processes each have their own, so this can hide a race or invent "
            'one. Create it inside the process, or start that by name, as in start("package.module:function")'
        )
        self._loop.fail(error)

    def go_on_alone(self, drive: Callable[[], None]) -> None:
        """In a forked child, forget the other threads, and call `drive` on a new one when this blocks."""
        strand = self.current
        assert strand is not None
        never_destroy((self.strands.copy(), self._waiting, self._killed))
        self.strands.clear()
        self.chores.clear()
        self.strands[strand.thread], self._waiting, self._killed = strand, {}, []
        strand.context = strand.context.copy()  # The loop's lost thread has entered it.
        self._random.seed(random.getrandbits(128))

        def main() -> None:
            strand.await_parking()
            self._pass_baton(None, threading.get_ident())
            drive()

        with self._substitutes.suspended():
            threading.Thread(target=main, name="loop", daemon=True).start()

    # -- for the loop

    def wake(self) -> None:
        """End the threads that were killed, and schedule those that can run."""
        while self._killed:
            self._switch(self._killed.pop(0))
        while self.chores:
            self.chores.pop()()
        if self._waiting:
            for strand in [each for each, is_done in self._waiting.items() if is_done and is_done()]:
                self._release(strand)

    def _release(self, strand: Strand | None) -> None:
        if strand is not None and strand in self._waiting:
            del self._waiting[strand]
            self._schedule(strand)

    def _schedule(self, strand: Strand) -> None:
        most_ns = SLOW_DELAY_NS if self._random.random() < SLOW_SHARE else DELAY_NS
        delay_ns = 1 + int(self._random.random() * most_ns)
        self._loop.add_timer(self._loop.world.now_ns + delay_ns, Turn((self._switch, strand), strand.context))

    def _kill(self, strand: Strand) -> None:
        self._waiting.pop(strand, None)
        self._killed.append(strand)

    def _switch(self, strand: Strand) -> None:
        if strand.thread not in self.strands:
            return
        own, self._polls = self.ident, 0
        self._pass_baton(strand, strand.thread.ident or 0)
        try:
            trouble = strand.take_turn()
        except BaseException:  # Such as Ctrl-C.
            self._abandon(strand)
            raise
        finally:
            self._pass_baton(None, own)
        if trouble is not None:
            where = f"in thread {strand.thread.name} of process {strand.life.machine.name}"
            stack = "".join(strand.stack().format())
            self._loop.fail(RuntimeError(f"{trouble}, {where}, cannot be simulated:\n{stack}"))
            self._abandon(strand)
        elif strand.is_done:
            self._forget(strand)

    def _pass_baton(self, strand: Strand | None, ident: int) -> None:
        self.current, self.ident = strand, ident
        self._substitutes.hand_to(ident)

    def _abandon(self, strand: Strand) -> None:
        strand.abandon()
        self._forget(strand)

    def _forget(self, strand: Strand) -> None:
        del self.strands[strand.thread]
        hooks.forget_worker(strand.thread)
        self._waiting.pop(strand, None)
        strand.life.endings.pop(strand, None)
        strand.last_steps.clear()
