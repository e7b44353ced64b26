"""Seeded faults of nodes, links and processes.

Each call draws a few kinds, as swarm testing does. In a mix of all, one kind undoes what another needs:
a kill ends the pause that would have outlasted a lease.
"""

# ruff: noqa: SLF001

import asyncio
from collections.abc import Sequence
from functools import partial

from comity.blocks.programs.core.selection import Strike
from comity.blocks.programs.process.lives import MAIN
from comity.blocks.programs.run.misses import Exposure
from comity.blocks.programs.run.processes import SimulatedProcess
from comity.blocks.programs.run.runs import Run
from comity.simulator.faults.injector import Nemesis
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Fault
from comity.units import MILLISECOND_NS, SECOND_NS

_NODE_FAULTS = {
    "node-crash": ("crash", "crash node {} for {:g} s"),
    "node-restart": ("restart", "restart node {} gracefully"),
    "node-pause": ("pause", "pause node {} for {:g} s"),
    "partition": ("split", "partition node {} from the others for {:g} s"),
}
"""The name of each in the simulator, and its description."""
KINDS = (*_NODE_FAULTS, "lost-reply", "pause", "cut-off", "kill", "power-loss", "terminate")
_WEIGHTS = {"kill": 3, "lost-reply": 2, "pause": 2, "cut-off": 2}
"""How likely a call is to draw each. The others have 1, because they look alike to a program."""
SWARM_SIZES = (1, 2, 3, 3, 4, 5)
MEAN_GAPS_S = (0.5, 1.0, 2.0)
"""Each call draws one of these as its mean time between faults."""
SPARSE_SHARE = 0.5
SPARSE_S = 10
"""This share of the longer calls gets only as many faults as a call of this length.

Otherwise each fault would undo the damage of the last, before a timeout or a slow poll could reveal it.
"""
WARM_UP_S = 0.25
"""The time without faults at a call's start. Work that ends within it counts as untested in every seed."""

SHORT_MS = (50, 300, 1500, 4000)
_SILENCES_MS = (200, 200, 1500, 1500, 4000, 4000, 12_000, 12_000, 35_000)
_DURATIONS_MS = {
    "lost-reply": (300, 1500),
    "terminate": (1500, 4000),
    "pause": _SILENCES_MS,
    "cut-off": _SILENCES_MS,
}
"""Those of the kinds that do not last `SHORT_MS`. The end of the call cuts them short."""
LONG_MS = (70_000, 70_000, 130_000, 330_000)
"""These outlast locks and visibility timeouts of one, two and five minutes, and usually the call's time."""
_LONG_KINDS = (*["pause"] * 4, "cut-off", "cut-off", "node-crash", "power-loss")
"""Mostly those of one process, in whose absence the others take over its locks and jobs."""
LONG_SHARE = 0.4
"""The share of calls that may have a long fault. Each multiplies the cost of its seed."""
_KINDS_AT_CALLS = ("kill", "power-loss", "pause")
PATIENCE_S = (1, 3)
"""Between these lies the time for which they wait for a call."""
SINGLE_LOSS_SHARE = 0.5
"""The share of lost-reply that waits to lose one reply of one client, and so lets its next requests succeed.

The others lose replies for a moment, which seldom meets a client that polls slowly.
"""
_LINKS = 0
"""The target of lost replies, among the numbers of nodes and the names of processes."""


class Injection:
    """One call of `inject_faults`. Each fault ends by itself, and only a long one after `duration_ns`."""

    def __init__(
        self,
        run: Run,
        cluster: Cluster,
        victims: Sequence[SimulatedProcess] | None,
        kinds: Sequence[str],
        duration_ns: int,
        longest_ns: int,
    ) -> None:
        self._run, self._cluster, self._victims, self._kinds = run, cluster, victims, kinds
        self._random, self._world, self._links = run.random, cluster.world, run.loop.links
        self._nemesis = Nemesis(cluster)
        self._start_ns, self._longest_ms = self._world.now_ns, longest_ns // MILLISECOND_NS
        self._end_ns = self._heal_ns = self._start_ns + duration_ns
        self._ranked = sorted(kinds, key=lambda kind: self._random.expovariate(_WEIGHTS.get(kind, 1)))
        self._swarm: list[str] = []
        """The kinds that this call uses: the first of `_ranked` to have had a target."""
        self._swarm_size = self._random.choice(SWARM_SIZES)
        self._wants_long = self._random.random() < LONG_SHARE
        self._long_target: int | str | None = None
        self._busy_until_ns: dict[int | str, int] = {}
        """A node or process has one fault at a time, except that a kill can end any but a long one."""
        self._doomed_until_ns: dict[int | str, int] = {}
        """By when a kill that waits for a call has struck."""
        self._test_exposure = Exposure(self._links.traffic)
        """The test's own traffic is work only during the call. Afterwards it checks the result."""
        self._has_struck_node = False

    async def inject(self) -> None:
        """Inject faults, and then heal the nodes and their network."""
        tally, lost_before = self._run.tally, self._links.lost_replies
        tally.kinds.update(dict.fromkeys(self._kinds))
        tally.seeds.add(self._cluster.case.seed)
        mean_s = min(self._random.choice(MEAN_GAPS_S), self._left_s() / 4)
        if self._left_s() > SPARSE_S and self._random.random() < SPARSE_SHARE:
            mean_s *= self._left_s() / SPARSE_S
        warm_up_s = min(WARM_UP_S, mean_s / 2)
        await asyncio.sleep(warm_up_s)
        self._note_chance()
        warm_ns, gap_s = self._world.now_ns, self._random.uniform(0, 2 * (mean_s - warm_up_s))
        try:
            while gap_s < self._left_s():
                await asyncio.sleep(gap_s)
                if self._left_s() > 0.001:
                    self._note_chance()
                    self._strike(self._links.selection.next_strike(self._random.random()))
                gap_s = self._random.uniform(0, 2 * mean_s)
            await asyncio.sleep(self._left_s())  # A fault that waits for a call may still move the end.
            self._links.single_losers.clear()
            await asyncio.sleep((self._heal_ns - self._world.now_ns) / SECOND_NS)
        finally:  # A test may cancel the call once its work is done.
            self._links.single_losers.clear()
            last_traffic_ns = max(self._links.traffic.last_active_ns.values(), default=-1)
            is_test_of_nodes = not self._run.processes and last_traffic_ns <= self._start_ns
            tally.could_strike |= "lost-reply" in self._kinds and last_traffic_ns >= warm_ns
            tally.has_struck |= (
                self._links.lost_replies > lost_before
                or self._test_exposure.has_met_work()
                or (is_test_of_nodes and self._has_struck_node)
            )
        self._run.record("heal")
        self._cluster.network.heal()
        for node in self._cluster.processes.values():
            node.resume()
            node.boot()

    def _left_s(self) -> float:
        return (self._end_ns - self._world.now_ns) / SECOND_NS

    # -- targets

    def _is_free(self, target: int | str) -> bool:
        return self._busy_until_ns.get(target, -1) < self._world.now_ns

    def _is_doomed(self, name: str) -> bool:
        return self._doomed_until_ns.get(name, -1) >= self._world.now_ns

    def _targets(self, kind: str) -> Sequence[int | str]:
        """Return what a fault of a kind could strike now."""
        if kind == "lost-reply":
            return [_LINKS] if self._is_free(_LINKS) else []
        nodes = [n for n, node in self._cluster.processes.items() if node.host and self._is_free(n)]
        if kind in _NODE_FAULTS:
            return nodes if kind != "partition" or len(self._cluster.processes) > 1 else []
        victims = self._run.processes.values() if self._victims is None else self._victims
        caller = self._run.loop.life
        running = [each.name for each in victims if each.is_running and each._life is not caller]
        if kind not in ("kill", "power-loss"):
            return [name for name in running if self._is_free(name)]
        mortal = [name for name in running if name != self._long_target and not self._is_doomed(name)]
        return mortal if kind == "kill" else [*nodes, *mortal]

    # -- whether the test is tested

    def _note_chance(self) -> None:
        started = self._run.processes.values()
        if not started or any(each.is_running for each in started):
            self._run.tally.could_strike |= any(self._targets(k) for k in self._kinds if k != "lost-reply")

    def _note_strike(self, target: int | str, duration_ms: int) -> None:
        """A node's fault reaches all that use the store. A process without traffic works in other ways."""
        run, traffic = self._run, self._links.traffic
        self._heal_ns = max(self._heal_ns, self._world.now_ns + duration_ms * MILLISECOND_NS)
        if isinstance(target, str):
            reached = [target]
            run.tally.has_struck |= target not in traffic.last_active_ns
        else:
            reached = [name for name, process in run.processes.items() if process.is_running]
            self._has_struck_node = True
        waiting = {each.process for each in traffic.exchanges() if each.is_unanswered}
        run.tally.has_struck |= not waiting.isdisjoint(reached)
        run.exposure.add(reached)
        self._test_exposure.add([MAIN])

    # -- striking

    def _strike(self, strike: Strike) -> None:
        """Inject one fault of a kind that has a target now."""
        possible = [kind for kind in self._ranked if self._targets(kind)]
        newcomers = [kind for kind in possible if kind not in self._swarm]
        self._swarm += newcomers[: self._swarm_size - len(self._swarm)]
        long = self._draw_long(strike, possible)
        if (drawn := long or self._draw_short(strike, possible)) is None:
            return
        kind, duration_ms = drawn
        target = strike.random.choice(targets := self._targets(kind))
        leader, prefers_leader = self._cluster.leader(), strike.random.random() < 0.3
        if kind in _NODE_FAULTS and prefers_leader and leader is not None and leader.number in targets:
            target = leader.number
        if long:  # A run has only one, so that it keeps its timeout.
            self._long_target, self._run.spare_until_ns = target, 0
        now_ns, patience_ns = self._world.now_ns, self._draw_patience_ns(strike, kind, target)
        until_ns = self._busy_until_ns[target] = now_ns + patience_ns + duration_ms * MILLISECOND_NS
        if kind in ("kill", "power-loss"):
            self._doomed_until_ns[target] = now_ns + patience_ns
        if kind == "lost-reply":  # Each loss is admitted by itself.
            self._lose_replies(strike, until_ns)
        elif not strike.admit():
            return
        elif isinstance(target, int):
            self._strike_node(kind, target, duration_ms)
        else:
            process = self._run.processes[target]
            spring = partial(self._strike_process, kind, process, duration_ms)
            process._life.set_trap(strike.random, spring, now_ns + patience_ns)

    def _lose_replies(self, strike: Strike, until_ns: int) -> None:
        links, processes = self._links, self._run.processes
        links.silent_until_ns, links.longest_silence_ns = self._end_ns, self._longest_ms * MILLISECOND_NS
        clients = [
            name
            for name in links.clients
            if name == MAIN or (name in processes and processes[name].is_running)
        ]
        if clients and strike.random.random() < SINGLE_LOSS_SHARE:
            links.single_losers[strike.random.choice(clients)] = strike
        else:
            links.lossy_until_ns, links.loser = until_ns, strike

    def _draw_patience_ns(self, strike: Strike, kind: str, target: int | str) -> int:
        """Return how long a fault waits for a call of its process, which is nearly always asleep."""
        if isinstance(target, int) or kind not in _KINDS_AT_CALLS:
            return 0
        return int(min(strike.random.uniform(*PATIENCE_S), self._left_s() * 2 / 3) * SECOND_NS)

    def _draw_long(self, strike: Strike, possible: list[str]) -> tuple[str, int] | None:
        """Return a kind and a duration, or None. It ignores the swarm, which would make these too rare."""
        most_ms = min(self._longest_ms, (self._run.spare_until_ns - self._end_ns) // MILLISECOND_NS // 4)
        fitting_ms = [each for each in LONG_MS if each <= most_ms]
        kinds = [each for each in _LONG_KINDS if each in possible]
        if self._wants_long and fitting_ms and kinds and strike.random.random() < 0.5:
            return strike.random.choice(kinds), strike.random.choice(fitting_ms)
        return None

    def _draw_short(self, strike: Strike, possible: list[str]) -> tuple[str, int] | None:
        """Return a kind of the swarm and a duration, or None if none is possible."""
        if not (kinds := [each for each in possible if each in self._swarm]):
            return None
        kind = strike.random.choice(kinds)
        return kind, self._fitted_ms(strike.random.choice(_DURATIONS_MS.get(kind, SHORT_MS)))

    def _fitted_ms(self, duration_ms: int) -> int:
        return max(1, min(duration_ms, self._longest_ms, int(self._left_s() * 1000)))

    def _strike_node(self, kind: str, node: int, duration_ms: int) -> None:
        self._note_strike(node, duration_ms)
        if kind == "power-loss":
            name, description = "crash", "cut the power of node {} for {:g} s"
            machine = self._run.loop.machines[f"node{node}"]
            machine.lose_power()
            self._world.after(duration_ms * MILLISECOND_NS, self._links.power_on, machine)
        else:
            name, description = _NODE_FAULTS[kind]
        self._run.record(description.format(node, duration_ms / 1000))
        self._nemesis.inject(Fault(at_ms=0, kind=name, nodes=(node,), duration_ms=duration_ms))

    def _strike_process(self, kind: str, process: SimulatedProcess, duration_ms: int, place: str) -> None:
        """Strike now. `place` is like "before a send" if it has waited for a call, and otherwise empty."""
        if self._run.is_ending:
            return
        if duration_ms < min(LONG_MS):
            duration_ms = self._fitted_ms(duration_ms)
        duration_ns = duration_ms * MILLISECOND_NS
        self._note_strike(process.name, duration_ms)
        self._run.tally.has_struck |= bool(place)
        with self._run.recording_at(place):
            if kind in ("kill", "power-loss"):
                process._kill_for(duration_ns, cuts_power=kind == "power-loss")
            elif kind == "terminate":
                process._terminate_for(duration_ns)
            elif kind == "pause":
                process.pause(duration_ms / 1000)
            else:
                process.cut_off(duration_ms / 1000)
