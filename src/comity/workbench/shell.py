"""The I/O driver that connects a `Harness` to real processes, on the real or a virtual clock
(decision 034).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from selectors import DefaultSelector, SelectorKey
from tempfile import TemporaryDirectory

from comity.workbench import report
from comity.workbench.bench import Bench
from comity.workbench.messages import Misbehaved, line_of, printable
from comity.workbench.network import CLOCK, GRAIN_NS
from comity.workbench.processes import TAIL_BYTES, Log, Process
from comity.workbench.programs import Program, command_of, words_of
from comity.workbench.result import Result, judged
from comity.workbench.settings import NEVER, Settings, Unusable, require_among
from comity.workbench.workloads import WORKLOADS
from comity.workbench.workloads.base import Workload

TICKS = "With --clock virtual, a program must reply to each tick with tick_ok. Otherwise use --clock real."


def run(
    program: Program,
    workload: str | Callable[[Settings], Workload],
    settings: Settings | None = None,
    *,
    folder: str | Path | None = None,
    others: Mapping[str, Program] | None = None,
) -> Result:
    """Run `program` as every node under `workload`, and check the resulting history.

    `folder` is a new or empty directory for the report, history, messages and logs; without it nothing is
    saved. `others` maps nodes to different programs. Raises `Unusable` if the run cannot start, and `OSError`
    on a local system failure. A misbehaving program is reported in the result and raises nothing.
    """
    settings = settings or Settings()
    if isinstance(workload, str):
        require_among("workload", workload, WORKLOADS)
        workload = WORKLOADS[workload]
    bench = Bench(settings, workload(settings))
    with TemporaryDirectory(prefix="comity-workbench-") as scratch:
        home = Path(folder or Path(scratch, "run"))
        if home.exists() and (not home.is_dir() or any(home.iterdir())):
            raise Unusable(f"{home} is not empty: pass a new or empty directory")
        commands = dict.fromkeys(settings.names, command_of(program, Path(scratch, "node")))
        for node, other in (others or {}).items():
            require_among("node", node, settings.names)
            commands[node] = command_of(other, Path(scratch, node))
        failure = None
        with closing(Shell(bench, commands, home)) as shell:
            try:
                shell.by_real_clock() if settings.clock == "real" else shell.by_virtual_clock()
            except Misbehaved as error:
                failure = error
    logs = {node: printable(log.tail, TAIL_BYTES) for node, log in shell.logs.items()}
    result = judged(" ".join(words_of(program)), bench, failure, logs)
    if folder:
        report.write(result, home)
    return result


class Shell:
    """Manages the node processes of one run. Each node has its own working directory, which
    survives kills.
    """

    def __init__(self, bench: Bench, commands: Mapping[str, list[str]], folder: Path) -> None:
        self.bench, self.commands, self.folder = bench, commands, folder
        for node in commands:
            (folder / node).mkdir(parents=True)
        self.logs = {node: Log(folder / f"{node}.log", bench.settings.bounds.log_bytes) for node in commands}
        self.selector = DefaultSelector()
        self.processes: dict[str, Process] = {}

    def close(self) -> None:
        """Kill all node processes and close the logs."""
        for process in self.processes.values():
            process.kill()
        self.selector.close()
        for log in self.logs.values():
            log.close()

    def by_real_clock(self) -> None:
        """Run in real time. Each iteration batches all of a node's messages into one write and one read."""
        bench, began_ns = self.bench, time.monotonic_ns()
        while not bench.done:
            self._obey()
            for node, process in self.processes.items():
                if inbox := bench.network.inboxes[node]:
                    process.write(inbox)
            ready = self.selector.select(min(1, (began_ns + bench.deadline_ns - time.monotonic_ns()) / 1e9))
            now_ns = time.monotonic_ns() - began_ns
            self._hear(now_ns, ready)
            bench.advance(now_ns)

    def by_virtual_clock(self) -> None:
        """Run in virtual time: nodes execute one at a time with the clock stopped, then it jumps to the next
        deadline.
        """
        bench = self.bench
        end = time.monotonic() + bench.settings.bounds.real_seconds
        bench.advance(0)
        while not bench.done:
            self._obey()
            awake = [process for node, process in self.processes.items() if node not in bench.paused]
            for process in awake:
                if bench.network.inboxes[process.node] or process.wake_ns <= bench.now_ns:
                    self._tick(process, end)
            next_ns = min([bench.deadline_ns, *(process.wake_ns for process in awake)])
            bench.advance(max(next_ns, bench.now_ns + GRAIN_NS))

    def _tick(self, process: Process, end: float) -> None:
        """Deliver a node's inbox between two ticks. The first tells it the time; its reply to the second
        means it is done.
        """
        bench, node, settings = self.bench, process.node, self.bench.settings
        inbox, answers = bench.network.inboxes[node], bench.network.to_clock
        tick = line_of(CLOCK, node, {"type": "tick", "msg_id": 1, "now_ns": bench.now_ns}) + b"\n"
        ticks = 2 if inbox else 1
        inbox[:] = tick + inbox + tick if inbox else tick
        deadline = min(end, time.monotonic() + settings.start_seconds)
        while len(answers) < ticks:
            if (now := time.monotonic()) > end:
                raise Misbehaved(
                    node, f"is still running after {settings.bounds.real_seconds:g} seconds of real time."
                )
            if now > deadline:
                raise Misbehaved(
                    node, f"did not reply to a tick within {settings.start_seconds:g} s.\n{TICKS}"
                )
            if inbox:
                process.write(inbox)
            self._hear(bench.now_ns, self.selector.select(deadline - now))
        last = answers[-1]
        body = last.opened().body
        wake_ns = NEVER if body.get("wake_ns") is None else body["wake_ns"]
        if body.get("type") != "tick_ok" or type(wake_ns) is not int or len(answers) > ticks or inbox:
            words = "must reply to each tick exactly once, with an integer or null as wake_ns"
            raise Misbehaved(last.sender, f"{words}:\n  {printable(last.line)}\n{TICKS}")
        process.wake_ns = wake_ns
        answers.clear()

    def _hear(self, now_ns: int, ready: list[tuple[SelectorKey, int]]) -> None:
        for key, _ in ready:
            process: Process = key.data
            if lines := process.read(key.fd):
                self.bench.hear(now_ns, process.node, lines)

    def _obey(self) -> None:
        for order, node in self.bench.orders:
            if order == "start":
                command, home, log = self.commands[node], self.folder / node, self.logs[node]
                self.processes[node] = Process(node, command, home, log, self.bench.settings, self.selector)
            elif order == "kill":
                self.processes.pop(node).kill()
            elif order == "pause":
                self.processes[node].pause()
            else:
                self.processes[node].resume()
        self.bench.orders.clear()
