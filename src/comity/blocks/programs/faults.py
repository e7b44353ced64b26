"""Seeded faults of nodes, links and processes."""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from comity.blocks.programs.processes import SimulatedProcess
from comity.blocks.programs.runs import Run
from comity.blocks.programs.selection import Strike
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
_PROCESS_FAULTS = ("pause", "cut-off", "kill")
DEFAULT_KINDS = (*_NODE_FAULTS, "lost-reply", *_PROCESS_FAULTS)
KINDS = (*DEFAULT_KINDS, "power-loss", "terminate")
"""The last two are no defaults: half-open connections outlast the call, and a handler may end the work."""
MEAN_GAPS_S = (0.5, 1.0, 2.0)
"""Each call draws one of these as its mean time between faults."""
SHORT_MS = (50, 300, 1500, 4000)
GRACE_MS = (1500, 4000)
LONG_MS = (200, 200, 1500, 1500, 4000, 4000, 12_000, 12_000, 35_000)
"""Pauses and cuts of processes. The longer ones outlast usual leases and timeouts."""


class Injection:
    """One call of `inject_faults`. Each fault ends by itself, at the latest at the end of the call."""

    def __init__(self, run: Run, cluster: Cluster, victims: Sequence[SimulatedProcess] | None) -> None:
        self._run, self._cluster, self._victims = run, cluster, victims
        self._random, self._world = run.random, cluster.world
        self._nemesis = Nemesis(cluster)
        self._end_ns = 0
        self._busy_until_ns: dict[int | str, int] = {}
        """A node or process has one fault at a time, except that a kill can always strike."""

    async def inject(self, duration_ns: int, kinds: Sequence[str]) -> None:
        """Inject faults, and then heal the nodes and their network."""
        self._end_ns = self._world.now_ns + duration_ns
        self._run.tally.kinds.update(dict.fromkeys(kinds))
        mean_s = min(self._random.choice(MEAN_GAPS_S), duration_ns / SECOND_NS / 4)
        while (gap_s := self._random.uniform(0, 2 * mean_s)) < self._left_s():
            await asyncio.sleep(gap_s)
            if self._left_s() > 0.001:
                self._strike(self._run.loop.links.selection.next_strike(self._random.random()), kinds)
        await asyncio.sleep(self._left_s())
        self._run.record("heal")
        self._cluster.network.heal()
        for node in self._cluster.processes.values():
            node.resume()
            node.boot()

    def _left_s(self) -> float:
        return (self._end_ns - self._world.now_ns) / SECOND_NS

    def _is_free(self, target: int | str) -> bool:
        return self._busy_until_ns.get(target, -1) < self._world.now_ns

    def _draw_ms(self, strike: Strike, target: int | str, choices: Sequence[int]) -> int:
        duration_ms = min(strike.random.choice(choices), int(self._left_s() * 1000))
        self._busy_until_ns[target] = self._world.now_ns + duration_ms * MILLISECOND_NS
        return duration_ms

    def _strike(self, strike: Strike, kinds: Sequence[str]) -> None:
        """Inject one fault of a kind that has a target now."""
        nodes = [n for n, node in self._cluster.processes.items() if node.host and self._is_free(n)]
        victims = self._run.processes.values() if self._victims is None else self._victims
        caller = self._run.loop.life
        running = [each for each in victims if each.is_running and each._life is not caller]
        processes = [each for each in running if self._is_free(each.name)]
        has_target = {
            **dict.fromkeys(_NODE_FAULTS, bool(nodes)),
            **dict.fromkeys(_PROCESS_FAULTS, bool(processes)),
            "kill": bool(running),
            "terminate": bool(processes),
            "power-loss": bool(nodes or running),
            "partition": bool(nodes) and len(self._cluster.processes) > 1,
            "lost-reply": self._is_free(0),
        }
        if not (possible := [kind for kind in kinds if has_target[kind]]):
            return
        kind = strike.random.choice(possible)
        self._run.tally.could_strike |= kind != "lost-reply"  # That one also needs a reply.
        if kind in _NODE_FAULTS:
            self._strike_node(strike, kind, nodes)
        elif kind == "power-loss":
            targets: list[int | SimulatedProcess] = [*nodes, *running]
            self._cut_power(strike, strike.random.choice(targets))
        elif kind in (*_PROCESS_FAULTS, "terminate"):
            self._strike_process(strike, kind, strike.random.choice(running if kind == "kill" else processes))
        else:
            links = self._run.loop.links
            links.lossy_until_ns = (
                self._world.now_ns + self._draw_ms(strike, 0, SHORT_MS[1:3]) * MILLISECOND_NS
            )
            links.silent_until_ns, links.loser = self._end_ns, strike

    def _strike_node(self, strike: Strike, kind: str, nodes: list[int]) -> None:
        node, leader = strike.random.choice(nodes), self._cluster.leader()
        prefers_leader = strike.random.random() < 0.3
        if leader is not None and leader.number in nodes and prefers_leader:
            node = leader.number
        name, description = _NODE_FAULTS[kind]
        duration_ms = self._draw_ms(strike, node, SHORT_MS)
        if not strike.admit():
            return
        self._run.record(description.format(node, duration_ms / 1000))
        self._nemesis.inject(Fault(at_ms=0, kind=name, nodes=(node,), duration_ms=duration_ms))

    def _cut_power(self, strike: Strike, target: int | SimulatedProcess) -> None:
        if isinstance(target, SimulatedProcess):
            down_ns = self._draw_ms(strike, target.name, SHORT_MS) * MILLISECOND_NS
            if strike.admit():
                target._kill_for(down_ns, cuts_power=True)
            return
        duration_ms, loop = self._draw_ms(strike, target, SHORT_MS), self._run.loop
        if not strike.admit():
            return
        self._run.record(f"cut the power of node {target} for {duration_ms / 1000:g} s")
        machine = loop.machines[f"node{target}"]
        machine.lose_power()
        self._nemesis.inject(Fault(at_ms=0, kind="crash", nodes=(target,), duration_ms=duration_ms))
        self._world.after(duration_ms * MILLISECOND_NS, loop.links.power_on, machine)

    def _strike_process(self, strike: Strike, kind: str, process: SimulatedProcess) -> None:
        choices_ms = {"kill": SHORT_MS, "terminate": GRACE_MS}.get(kind, LONG_MS)
        duration_ms = self._draw_ms(strike, process.name, choices_ms)
        if not strike.admit():
            return
        if kind == "kill":
            process._kill_for(duration_ms * MILLISECOND_NS)
        elif kind == "terminate":
            process._terminate_for(duration_ms * MILLISECOND_NS)
        elif kind == "pause":
            process.pause(duration_ms / 1000)
        else:
            process.cut_off(duration_ms / 1000)
