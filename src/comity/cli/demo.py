"""`comity demo`: half a minute in which a cluster is broken and every promise is checked."""

from __future__ import annotations

import json
import random
import time
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from comity.chaos import exit_codes
from comity.chaos.accounting import acknowledged_ns, longest_silence_ns
from comity.chaos.cluster import Cluster, Node, NotConverged, connect
from comity.chaos.processes import ProcessFailed
from comity.chaos.scenario import Trial
from comity.chaos.verdict import Evidence, Judgement, judge
from comity.chaos.workload_keys import Kind, kind_of
from comity.checkers.history import History, Outcome
from comity.checkers.verdict import Status
from comity.cli.options import AsJson

CLIENTS = 8
RATE = 500.0
CALM_S = 3.0
BROKEN_S = 3.0
WHOLE_TIMEOUT_S = 60.0
"""A node that is late is no broken promise on a machine that has other things to do."""
WIDTH = 100
"""Columns of the terminal in a picture; every line of a run in which all goes well is shorter."""
FAULT = "yellow"
BUCKETS_PER_SECOND = 4
BARS = " ▁▂▃▄▅▆▇█"
TERMINAL = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">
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
"""The template for rich; its own would fetch a font from elsewhere."""


def demo(
    keep: Annotated[bool, typer.Option(help="Keep the nodes' data and logs, and print their path.")] = False,
    history: Annotated[Path | None, typer.Option(help="Also write the history to this file.")] = None,
    picture: Annotated[Path | None, typer.Option(help="Also save the output as an SVG image.")] = None,
    as_json: AsJson = False,
    plant_violation: Annotated[
        bool,
        typer.Option(
            hidden=True,
            help="Delete an acknowledged key without recording it; the demo must detect this and exit 1.",
        ),
    ] = False,
) -> None:
    """Run a short failover demo and check that no write is lost.

    Starts three local nodes and eight Redis clients, kills one leader and pauses the next, then checks
    the history. Takes about 20 seconds.

    Exit codes: 0 no write was lost and the history is linearizable; 1 violation; 3 unknown; 4 no write was
    acknowledged; 70 the cluster did not start.

    \b
    Example:
        comity demo --history demo.jsonl
    """
    console = Console(stderr=as_json, highlight=False, soft_wrap=True, record=picture is not None)
    try:
        with Cluster(3) as cluster:
            cluster.keep = keep
            judgement = _Demo(cluster, console, history, plant_violation).play()
            status = judgement.exit_status
            cluster.keep = keep or status != 0
            if cluster.keep:
                console.print(f"\nNode data and logs: {cluster.directory}")
        if as_json:
            typer.echo(json.dumps(judgement.to_json(), indent=2))
        if picture is not None:
            picture.parent.mkdir(parents=True, exist_ok=True)
            picture.write_text(terminal(console), encoding="utf-8")
    except (NotConverged, ProcessFailed, TimeoutError) as error:
        typer.echo(f"comity demo: {error}", err=True)
        raise typer.Exit(exit_codes.CRASHED) from None
    except KeyboardInterrupt:
        typer.echo("comity demo: interrupted; all processes that it started have been stopped", err=True)
        raise typer.Exit(exit_codes.INTERRUPTED) from None
    raise typer.Exit(status)


class _Demo:
    """The script, and what is said while it runs."""

    def __init__(self, cluster: Cluster, console: Console, history: Path | None, plant: bool) -> None:
        self.cluster = cluster
        self.console = console
        self.history_file = history
        self.plant = plant
        self.began_ns = time.monotonic_ns()
        self.marks: list[tuple[int, str]] = []
        self.missed: list[str] = []

    def play(self) -> Judgement:
        """Everything; the verdict."""
        self._introduce()
        self.cluster.start()
        leader = self.cluster.wait_leader()
        served = ", ".join(node.endpoint.redis_address for node in self.cluster.nodes)
        self._say(f"three nodes are up: {served}; leader: {leader.name}")
        addresses = [(node.endpoint.host, node.endpoint.redis_port) for node in self.cluster.nodes]
        with Trial(
            addresses, clients=CLIENTS, rate=RATE, seed=1, history_file=self.history_file, timeouts_s=(2.0,)
        ) as trial:
            trial.start()
            clients_began_ns = time.monotonic_ns()
            self._say(f"{CLIENTS} Redis clients start reading and writing across all nodes")
            time.sleep(CALM_S)
            self._kill_leader(trial)
            self._pause_leader(trial)
            time.sleep(CALM_S)
            trial.finish()
            self._say("clients stopped; reading every key and checking the history")
            worked = trial.history()
            if self.plant:
                self._sabotage(worked)
            judgement = self._judge(trial)
        self._chart(worked, clients_began_ns)
        self._conclude(trial, judgement)
        return judgement

    def _say(self, text: str, style: str = "") -> None:
        seconds = (time.monotonic_ns() - self.began_ns) / 1e9
        self.console.print(Text.assemble((f"  {seconds:4.1f} s  ", "dim"), (text, style)))

    def _introduce(self) -> None:
        self.console.print(
            "Guarantee under test: no acknowledged write is lost, and every read returns the latest write\n"
            "(linearizability), even while one of the three nodes is down.\n"
        )

    def _mark(self, sign: str) -> int:
        now_ns = time.monotonic_ns()
        self.marks.append((now_ns, sign))
        return now_ns

    # -- faults

    def _kill_leader(self, trial: Trial) -> None:
        leader = self.cluster.wait_leader()
        since_ns = self._mark("K")
        leader.kill()
        trial.note("kill -9", leader.name)
        self._say(f"kill -9 {leader.name}, the leader", FAULT)
        time.sleep(BROKEN_S)
        self._say_recovery(trial, since_ns)
        leader.start()
        self._mark("r")
        self._whole(leader, "restarted")

    def _pause_leader(self, trial: Trial) -> None:
        leader = self.cluster.wait_leader()
        since_ns = self._mark("S")
        leader.pause()
        trial.note("pause", leader.name)
        self._say(f"SIGSTOP {leader.name}, the leader: it hangs with its connections open", FAULT)
        time.sleep(BROKEN_S)
        self._say_recovery(trial, since_ns)
        leader.resume()
        self._mark("c")
        self._whole(leader, "resumed (SIGCONT) as a follower")

    def _say_recovery(self, trial: Trial, since_ns: int) -> None:
        silence_ns, _ = longest_silence_ns(trial.history(), since_ns)
        leader = self.cluster.wait_leader()
        self._say(f"the leader is now {leader.name}; writes resumed after {silence_ns / 1e6:,.0f} ms")

    def _whole(self, node: Node, how: str) -> None:
        """Wait until a node is back, and say so. how: what it went through, after its name."""
        try:
            self.cluster.wait_ready(WHOLE_TIMEOUT_S)
        except NotConverged as late:
            self.missed.append(str(late))
            self._say(f"{node.name} {how} but is not ready: {late}", FAULT)
        else:
            self._say(f"{node.name} {how} and caught up")

    def _sabotage(self, history: History) -> None:
        """The planted violation: an acknowledged key is deleted, and nobody records it."""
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
        self._say("(planted violation: deleted one acknowledged key without recording it)")

    # -- the verdict

    def _judge(self, trial: Trial) -> Judgement:
        digests: dict[int, tuple[int, str]] = {}
        try:
            trial.read_everything()
            digests = self.cluster.digests(WHOLE_TIMEOUT_S)
        except NotConverged as apart:
            self.missed.append(str(apart))
        crashes = [
            f"{node.name} exited unexpectedly\n{node.tail()}" for node in self.cluster.nodes if node.crashed()
        ]
        evidence = Evidence(trial.history(), trial.final, digests, trial.unexpected(), crashes, self.missed)
        return judge(evidence)

    def _chart(self, history: History, since_ns: int) -> None:
        """Acknowledged writes over time, with a letter under it for what happened."""
        width_ns = 1_000_000_000 // BUCKETS_PER_SECOND
        times = [at_ns for at_ns in acknowledged_ns(history) if at_ns >= since_ns]
        if not times:
            return
        counts = [0] * ((times[-1] - since_ns) // width_ns + 1)
        for at_ns in times:
            counts[(at_ns - since_ns) // width_ns] += 1
        most = max(counts)
        bars = "".join(BARS[-(-count * (len(BARS) - 1) // most)] for count in counts)
        signs = [" "] * len(counts)
        for at_ns, sign in self.marks:
            place = (at_ns - since_ns) // width_ns
            if 0 <= place < len(signs):
                signs[place] = sign
        self.console.print(
            f"\n  acknowledged writes per {width_ns / 1e9:g} s (K kill -9, r restart, S SIGSTOP, c SIGCONT)"
        )
        self.console.print(f"  {bars}", style="cyan")
        self.console.print(f"  {''.join(signs).rstrip()}\n", style=FAULT)

    def _conclude(self, trial: Trial, judgement: Judgement) -> None:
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


def terminal(console: Console) -> str:
    """What was printed, as an SVG that looks like a terminal on a light page and on a dark one."""
    console.width = WIDTH
    return console.export_svg(title="comity demo", code_format=TERMINAL, unique_id="demo")
