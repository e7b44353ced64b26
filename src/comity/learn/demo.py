"""The failover demo: kills one leader and pauses the next under load, then checks the history."""

import random
import time
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from comity.chaos import exit_codes
from comity.chaos.accounting import longest_outage_ns, write_ack_times_ns
from comity.chaos.cluster import Cluster, Node, NotConverged, connect
from comity.chaos.scenario import Workload
from comity.chaos.verdict import Evidence, RunVerdict, check_run
from comity.chaos.workload_keys import Kind, kind_of
from comity.checkers.history import History, Outcome
from comity.checkers.verdict import Status

CLIENTS = 8
RATE = 500.0
"""The target number of operations per second, over all clients."""
HEALTHY_S = 3.0
"""The length of the fault-free load before the faults, and again after them."""
FAULT_S = 3.0
"""How long the leader stays killed or paused."""
CATCH_UP_TIMEOUT_S = 60.0
"""Long enough that a slow node on a busy machine is not reported as a violation."""
WIDTH = 100
"""The number of columns in the SVG image. Every line of a successful run is shorter."""
FAULT_STYLE = "yellow"
BUCKETS_PER_SECOND = 4
MAX_BUCKETS = WIDTH - 2
"""The chart of a slow run has longer buckets, so that it fits beside its indentation."""
BARS = " ▁▂▃▄▅▆▇█"
SVG_TEMPLATE = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">
<title>comity demo</title>
<style>
.demo-matrix{{font-family:ui-monospace,SFMono-Regular,Menlo,Consolas,'DejaVu Sans Mono',monospace;
font-size:{char_height}px}}
.demo-title{{font:600 16px ui-sans-serif,-apple-system,'Segoe UI',Roboto,Arial,sans-serif}}
{styles}
</style>
<defs>{lines}</defs>
{chrome}
<g class="demo-matrix" transform="translate({terminal_x},{terminal_y})">
{matrix}
</g>
</svg>
"""
"""The SVG template for Rich, whose default template downloads a font."""


class Demo:
    """Runs the demo on a cluster and narrates it on a console."""

    def __init__(self, cluster: Cluster, console: Console, history: Path | None, plant: bool) -> None:
        """With `plant`, an acknowledged key is secretly deleted before the check, so that the check fails."""
        self.cluster = cluster
        self.console = console
        self.history_file = history
        self.plant_violation = plant
        self.began_ns = time.monotonic_ns()
        self.chart_marks: list[tuple[int, str]] = []
        self.timeouts: list[str] = []
        """The messages of the waits for convergence that timed out."""

    def run(self) -> RunVerdict:
        """Start the cluster, inject the faults under load, and return the verdict."""
        self._introduce()
        self.cluster.start()
        leader = self.cluster.wait_leader()
        served = ", ".join(node.endpoint.redis_address for node in self.cluster.nodes)
        self._narrate(f"three nodes are up: {served}; leader: {leader.name}")
        addresses = [(node.endpoint.host, node.endpoint.redis_port) for node in self.cluster.nodes]
        with Workload(
            addresses, clients=CLIENTS, rate=RATE, seed=1, history_file=self.history_file, timeouts_s=(2.0,)
        ) as trial:
            trial.start()
            clients_began_ns = time.monotonic_ns()
            self._narrate(f"{CLIENTS} Redis clients start reading and writing across all nodes")
            time.sleep(HEALTHY_S)
            self._kill_leader(trial)
            self._pause_leader(trial)
            time.sleep(HEALTHY_S)
            trial.finish()
            self._narrate("clients stopped; reading every key and checking the history")
            worked = trial.history()
            if self.plant_violation:
                self._delete_acknowledged_key(worked)
            judgement = self._check(trial)
        self._chart(worked, clients_began_ns)
        self._print_verdict(trial, judgement)
        return judgement

    def _narrate(self, text: str, style: str = "") -> None:
        seconds = (time.monotonic_ns() - self.began_ns) / 1e9
        self.console.print(Text.assemble((f"  {seconds:4.1f} s  ", "dim"), (text, style)))

    def _introduce(self) -> None:
        self.console.print(
            "Guarantee under test: no acknowledged write is lost, and every read returns the latest write\n"
            "(linearizability), even while one of the three nodes is down.\n"
        )

    def _mark(self, sign: str) -> int:
        """Put the letter `sign` under the chart at the current time, and return that time."""
        now_ns = time.monotonic_ns()
        self.chart_marks.append((now_ns, sign))
        return now_ns

    # -- faults

    def _kill_leader(self, trial: Workload) -> None:
        leader = self.cluster.wait_leader()
        since_ns = self._mark("K")
        leader.kill()
        trial.record_fault("kill -9", leader.name)
        self._narrate(f"kill -9 {leader.name}, the leader", FAULT_STYLE)
        time.sleep(FAULT_S)
        self._report_failover(trial, since_ns)
        leader.start()
        self._mark("r")
        self._wait_caught_up(leader, "restarted")

    def _pause_leader(self, trial: Workload) -> None:
        leader = self.cluster.wait_leader()
        since_ns = self._mark("S")
        leader.pause()
        trial.record_fault("pause", leader.name)
        self._narrate(f"SIGSTOP {leader.name}, the leader: it hangs with its connections open", FAULT_STYLE)
        time.sleep(FAULT_S)
        self._report_failover(trial, since_ns)
        leader.resume()
        self._mark("c")
        self._wait_caught_up(leader, "resumed (SIGCONT) as a follower")

    def _report_failover(self, trial: Workload, since_ns: int) -> None:
        silence_ns, _ = longest_outage_ns(trial.history(), since_ns)
        leader = self.cluster.wait_leader()
        self._narrate(f"the leader is now {leader.name}; writes resumed after {silence_ns / 1e6:,.0f} ms")

    def _wait_caught_up(self, node: Node, how: str) -> None:
        """Wait until the cluster is settled after `node` has returned, and print the result. `how` follows
        the node's name, as in "restarted".
        """
        try:
            self.cluster.wait_recovered(CATCH_UP_TIMEOUT_S)
        except NotConverged as error:
            self.timeouts.append(str(error))
            self._narrate(f"{node.name} {how} but is not ready: {error}", FAULT_STYLE)
        else:
            self._narrate(f"{node.name} {how} and caught up")

    def _delete_acknowledged_key(self, history: History) -> None:
        """Plant a violation: delete an acknowledged key without recording that in the history."""
        written = [
            operation.key
            for operation in history.operations
            if operation.outcome is Outcome.OK
            and operation.f == "SET"
            and kind_of(operation.key) is Kind.LEDGER
        ]
        key = random.Random(7).choice(written)
        endpoint = self.cluster.wait_leader().endpoint
        with connect(endpoint.host, endpoint.redis_port, 5.0) as client:
            deleted: Any = client.delete(key)
        assert deleted == 1, f"{key} was already gone"
        self._narrate("(planted violation: deleted one acknowledged key without recording it)")

    # -- the verdict

    def _check(self, trial: Workload) -> RunVerdict:
        digests: dict[int, tuple[int, str]] = {}
        try:
            trial.read_everything()
            digests = self.cluster.digests(CATCH_UP_TIMEOUT_S)
        except NotConverged as error:
            self.timeouts.append(str(error))
        crashes = [
            f"{node.name} exited unexpectedly\n{node.tail()}" for node in self.cluster.nodes if node.crashed()
        ]
        evidence = Evidence(
            trial.history(), trial.final_values, digests, trial.unexpected_errors(), crashes, self.timeouts
        )
        return check_run(evidence)

    def _chart(self, history: History, since_ns: int) -> None:
        """Print a bar chart of acknowledged writes over time, with a letter under each fault and recovery."""
        width_ns = 1_000_000_000 // BUCKETS_PER_SECOND
        times = [at_ns for at_ns in write_ack_times_ns(history) if at_ns >= since_ns]
        if not times:
            return
        width_ns *= (times[-1] - since_ns) // (width_ns * MAX_BUCKETS) + 1
        counts = [0] * ((times[-1] - since_ns) // width_ns + 1)
        for at_ns in times:
            counts[(at_ns - since_ns) // width_ns] += 1
        most = max(counts)
        bars = "".join(BARS[-(-count * (len(BARS) - 1) // most)] for count in counts)
        signs = [" "] * len(counts)
        for at_ns, sign in self.chart_marks:
            place = (at_ns - since_ns) // width_ns
            if 0 <= place < len(signs):
                signs[place] = sign
        self.console.print(
            f"\n  acknowledged writes per {width_ns / 1e9:g} s (K kill -9, r restart, S SIGSTOP, c SIGCONT)"
        )
        self.console.print(f"  {bars}", style="cyan")
        self.console.print(f"  {''.join(signs).rstrip()}\n", style=FAULT_STYLE)

    def _print_verdict(self, trial: Workload, judgement: RunVerdict) -> None:
        account, report = judgement.account, judgement.report
        yes, no = "[green]✓[/green]", "[red]✗[/red]"
        say = self.console.print
        lost = len(account.problems)
        found = f"{lost} not accounted for" if lost else "all accounted for"
        unknown = f" ({account.unknown} more had an unknown outcome)" if account.unknown else ""
        say(f"  {no if lost else yes} {account.acknowledged:,} acknowledged writes: {found}{unknown}")
        linearizable = report.status is Status.VALID
        say(
            f"  {yes if linearizable else no} {report.operations:,} operations on {report.keys:,} keys: "
            f"{'linearizable' if linearizable else report.established}"
        )
        indices = {index for index, _ in judgement.digests.values()}
        digests = {digest for _, digest in judgement.digests.values()}
        equal = len(digests) == 1
        where = f"at log index {indices.pop():,}" if len(indices) == 1 else "not comparable"
        say(
            f"  {yes if equal else no} the three replicas {'are equal' if equal else 'are NOT equal'} {where}"
        )
        for problem in judgement.problems:
            self.console.print(f"\n  ✗ {problem}", markup=False, style="red")
        seconds = (time.monotonic_ns() - self.began_ns) / 1e9
        words = {
            exit_codes.HELD: "[green]The guarantee held[/green]",
            exit_codes.BROKEN: "[red]The guarantee was violated[/red]",
            exit_codes.UNDECIDED: f"[yellow]Unknown[/yellow]: {report.established}",
            exit_codes.NOTHING_TESTED: "[yellow]Nothing was tested[/yellow]: no write was acknowledged",
        }
        say(f"\n{words[judgement.exit_status]} ({seconds:.1f} s).")


def to_svg(console: Console) -> str:
    """Return the console's recorded output as an SVG image of a terminal, for light and dark pages."""
    console.width = WIDTH
    return console.export_svg(title="comity demo", code_format=SVG_TEMPLATE, unique_id="demo")
