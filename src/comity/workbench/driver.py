"""The I/O driver that connects a `Harness` to real processes, on the real or a virtual clock."""

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from selectors import DefaultSelector, SelectorKey
from tempfile import TemporaryDirectory

from comity.workbench import report
from comity.workbench.harness import Harness
from comity.workbench.messages import NodeError, encode_line, printable
from comity.workbench.network import CLOCK, TIME_RESOLUTION_NS
from comity.workbench.processes import TAIL_BYTES, Log, Process
from comity.workbench.programs import Program, argv_of, command_of
from comity.workbench.result import Result, build_result
from comity.workbench.settings import NEVER, Settings, Unusable, require_among
from comity.workbench.workloads import WORKLOADS
from comity.workbench.workloads.base import Workload

TICK_HINT = (
    "With --clock virtual, a program must reply to each tick with tick_ok. Otherwise use --clock real."
)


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
    harness = Harness(settings, workload(settings))
    with TemporaryDirectory(prefix="comity-workbench-") as scratch:
        home = Path(folder or Path(scratch, "run"))
        if home.exists() and (not home.is_dir() or any(home.iterdir())):
            raise Unusable(f"{home} is not empty: pass a new or empty directory")
        commands = dict.fromkeys(settings.names, command_of(program, Path(scratch, "node")))
        for node, other in (others or {}).items():
            require_among("node", node, settings.names)
            commands[node] = command_of(other, Path(scratch, node))
        failure = None
        with closing(Driver(harness, commands, home)) as driver:
            try:
                driver.run_real_time() if settings.clock == "real" else driver.run_virtual_time()
            except NodeError as error:
                failure = error
    logs = {node: printable(log.tail, TAIL_BYTES) for node, log in driver.logs.items()}
    result = build_result(" ".join(argv_of(program)), harness, failure, logs)
    if folder:
        report.write(result, home)
    return result


class Driver:
    """Manages the node processes of one run. Each node has its own working directory, which
    survives kills.
    """

    def __init__(self, harness: Harness, commands: Mapping[str, list[str]], folder: Path) -> None:
        self.harness, self.commands, self.folder = harness, commands, folder
        for node in commands:
            (folder / node).mkdir(parents=True)
        self.logs = {
            node: Log(folder / f"{node}.log", harness.settings.bounds.log_bytes) for node in commands
        }
        self.selector = DefaultSelector()
        self.processes: dict[str, Process] = {}

    def close(self) -> None:
        """Kill all node processes and close the logs."""
        for process in self.processes.values():
            process.kill()
        self.selector.close()
        for log in self.logs.values():
            log.close()

    def run_real_time(self) -> None:
        """Run in real time. Each iteration batches all of a node's messages into one write and one read."""
        harness, began_ns = self.harness, time.monotonic_ns()
        while not harness.done:
            self._run_process_commands()
            for node, process in self.processes.items():
                if inbox := harness.network.inboxes[node]:
                    process.write(inbox)
            ready = self.selector.select(min(1, (began_ns + harness.deadline_ns - time.monotonic_ns()) / 1e9))
            now_ns = time.monotonic_ns() - began_ns
            self._read_output(now_ns, ready)
            harness.advance(now_ns)

    def run_virtual_time(self) -> None:
        """Run in virtual time: nodes execute one at a time with the clock stopped, then it jumps to the next
        deadline.
        """
        harness = self.harness
        end = time.monotonic() + harness.settings.bounds.real_seconds
        harness.advance(0)
        while not harness.done:
            self._run_process_commands()
            awake = [process for node, process in self.processes.items() if node not in harness.paused]
            for process in awake:
                if harness.network.inboxes[process.node] or process.wake_ns <= harness.now_ns:
                    self._tick(process, end)
            next_ns = min([harness.deadline_ns, *(process.wake_ns for process in awake)])
            harness.advance(max(next_ns, harness.now_ns + TIME_RESOLUTION_NS))

    def _tick(self, process: Process, end: float) -> None:
        """Send a node a tick with the current time, and wait until it is idle.

        If its inbox has messages, they follow the tick and a second tick follows them, whose reply shows that
        the node has handled them all.
        """
        harness, node, settings = self.harness, process.node, self.harness.settings
        inbox, answers = harness.network.inboxes[node], harness.network.tick_replies
        tick = encode_line(CLOCK, node, {"type": "tick", "msg_id": 1, "now_ns": harness.now_ns}) + b"\n"
        ticks = 2 if inbox else 1
        inbox[:] = tick + inbox + tick if inbox else tick
        deadline = min(end, time.monotonic() + settings.start_seconds)
        while len(answers) < ticks:
            if (now := time.monotonic()) > end:
                raise NodeError(
                    node, f"is still running after {settings.bounds.real_seconds:g} seconds of real time."
                )
            if now > deadline:
                raise NodeError(
                    node, f"did not reply to a tick within {settings.start_seconds:g} s.\n{TICK_HINT}"
                )
            if inbox:
                process.write(inbox)
            self._read_output(harness.now_ns, self.selector.select(deadline - now))
        last = answers[-1]
        body = last.parse().body
        wake_ns = NEVER if body.get("wake_ns") is None else body["wake_ns"]
        if body.get("type") != "tick_ok" or type(wake_ns) is not int or len(answers) > ticks or inbox:
            reason = "must reply to each tick exactly once, with an integer or null as wake_ns"
            raise NodeError(last.sender, f"{reason}:\n  {printable(last.line)}\n{TICK_HINT}")
        process.wake_ns = wake_ns
        answers.clear()

    def _read_output(self, now_ns: int, ready: list[tuple[SelectorKey, int]]) -> None:
        for key, _ in ready:
            process: Process = key.data
            if lines := process.read(key.fd):
                self.harness.on_output(now_ns, process.node, lines)

    def _run_process_commands(self) -> None:
        for order, node in self.harness.process_commands:
            if order == "start":
                command, home, log = self.commands[node], self.folder / node, self.logs[node]
                self.processes[node] = Process(node, command, home, log, self.harness.settings, self.selector)
            elif order == "kill":
                self.processes.pop(node).kill()
            elif order == "pause":
                self.processes[node].pause()
            else:
                self.processes[node].resume()
        self.harness.process_commands.clear()
