"""`comity measure`: test the claims of `comity explain` in a simulated network topology."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from rich.console import Console
from rich.table import Table

from comity.chaos import exit_codes
from comity.cli.measure_modes import mode_comparison_table, mode_table
from comity.cli.options import (
    Address,
    AsJson,
    Backend,
    Consistency,
    Jobs,
    KeyspaceName,
    Output,
    ProtocolOption,
    Replication,
    Url,
)
from comity.cli.progress import progress_with_eta
from comity.cli.simulate_options import topology_of

if TYPE_CHECKING:
    from comity.measure.failover import FailoverSummary
    from comity.measure.keyspaces import KeyspaceMode, Plan
    from comity.measure.results import Measurement
    from comity.simulator.runtime.topologies import Topology

NON_TERMINAL_WIDTH = 160


def measure(
    keyspace: KeyspaceName = "",
    url: Url = "",
    replication: Replication = "",
    consistency: Consistency = "",
    option: ProtocolOption = None,
    replicas: Annotated[
        int,
        typer.Option(min=0, max=15, help="Number of replicas, one per node (0: all nodes of the topology)."),
    ] = 0,
    every: Annotated[
        bool, typer.Option("--all", help="Compare all modes except byzantine and engine.")
    ] = False,
    gap: Annotated[
        bool, typer.Option("--gap", help="Measure failover time for writes when one node is killed.")
    ] = False,
    locality: Annotated[
        bool,
        typer.Option("--locality", help="Measure read latency at every node, with one replica per zone."),
    ] = False,
    balance: Annotated[
        bool,
        typer.Option(
            "--balance", help="Measure load per node before and after rebalancing, with one slow node."
        ),
    ] = False,
    balancing: Annotated[
        bool,
        typer.Option("--balancing", help="Compare the client-side load balancers."),
    ] = False,
    topology: Annotated[
        str,
        typer.Option(
            help="Network topology: lan, two-zones, three-regions, five-regions, or a TOML or JSON "
            "file (default: three-regions; two-zones with --locality; lan with --balance)."
        ),
    ] = "",
    seeds: Annotated[int, typer.Option(min=1, help="Number of simulations per replication mode.")] = 3,
    jobs: Jobs = 0,
    backend: Backend = "loky",
    address: Address = "",
    as_json: AsJson = False,
    output: Output = None,
    svg: Annotated[Path | None, typer.Option(help="Write the chart to this SVG file.")] = None,
) -> None:
    """Measure the latency, availability and staleness of a replication mode in simulation.

    Runs a keyspace with and without a network partition, and compares the results with the guarantees that
    `comity explain --details` prints.

    Exit status: 0 the results match; 1 they do not, or an invariant was violated; 2 usage error; 4 the
    protocol declares no guarantees; 70 some results are missing because a worker died.

    \b
    Example:
      comity measure --replication raft --topology five-regions
      comity measure --gap --topology lan
    """
    command = _Command(jobs, backend, address, as_json, output, svg)
    if balancing:
        if keyspace or replication or every or gap or locality or balance:
            command.usage_error(
                "--balancing cannot be combined with a keyspace, --replication or another measurement"
            )
        command.compare_balancers()
    described = bool(keyspace) + bool(replication) + every
    if locality or balance:
        if backend != "loky":
            command.usage_error("--locality and --balance run in this process; omit --backend")
        if locality + balance + gap > 1 or keyspace or every or svg:
            command.usage_error(
                "--locality and --balance cannot be combined with a keyspace, --svg or another measurement"
            )
        where = command.topology(topology or ("two-zones" if locality else "lan"), replicas or 4 * balance)
        kind = command.mode_from_options(
            replication.lower() or "raft", option, consistency.lower(), len(where.nodes)
        )
        if locality:
            command.measure_latency_by_node(kind, where, range(seeds))
        command.measure_rebalancing(kind, where)
    if described > 1 or (not described and not gap):
        command.usage_error(
            "pass one of: a keyspace of a running cluster, --replication MODE, --all or --gap"
        )
    if gap and keyspace:
        command.usage_error("--gap does not take a keyspace; use --replication or --all")
    where = command.topology(topology or "three-regions", replicas)
    if keyspace:
        kinds = [command.existing_mode(keyspace, url)]
    elif replication:
        kinds = [
            command.mode_from_options(replication.lower(), option, consistency.lower(), len(where.nodes))
        ]
    else:
        if option or consistency:
            command.usage_error("--option and --consistency require --replication")
        kinds = command.builtin_modes()
    if gap:
        command.failover_times(kinds, where, range(seeds))
    command.measure(kinds, where, range(seeds))


class _Command:
    """One invocation of `comity measure`. Methods that finish the command raise `typer.Exit`."""

    def __init__(
        self, jobs: int, backend: str, address: str, as_json: bool, output: Path | None, svg: Path | None
    ) -> None:
        from comity.simulator import campaign
        from comity.workers import backend_at

        try:
            self.backend = backend_at(backend, address)
        except ValueError as error:
            self.usage_error(str(error))
        self.jobs = jobs or campaign.cores()
        self.as_json = as_json
        self.output = output
        self.svg = svg
        self.console = Console(highlight=False, markup=False, quiet=as_json)
        if not self.console.is_terminal:
            self.console = Console(highlight=False, markup=False, quiet=as_json, width=NON_TERMINAL_WIDTH)
        self.progress_console = Console(stderr=True, highlight=False)

    def usage_error(self, reason: str) -> NoReturn:
        typer.echo(f"comity measure: {reason}", err=True)
        raise typer.Exit(exit_codes.UNUSABLE)

    # -- replication modes and topologies

    def topology(self, name: str, replicas: int) -> Topology:
        """Load a network topology by name or path, and resize it to `replicas` nodes unless that is 0."""
        from comity.simulator.runtime.topologies import TopologyError

        try:
            found = topology_of(name)
            found = found.with_nodes(replicas) if replicas else found
            found.minorities()
        except OSError as error:
            self.usage_error(f"{name}: {error.strerror}")
        except TopologyError as error:
            self.usage_error(str(error))
        return found

    def existing_mode(self, keyspace: str, url: str) -> KeyspaceMode:
        """Return the replication mode, options and consistency level of a keyspace in a running cluster."""
        from comity.cli.errors import execute_or_exit
        from comity.measure.keyspaces import KeyspaceMode

        found = json.loads(str(execute_or_exit("measure", url, "KEYSPACE", "INFO", keyspace)))
        return KeyspaceMode(
            name=keyspace,
            replication=found["replication"],
            options=found.get("options", {}),
            level=found["level"],
        )

    def mode_from_options(
        self, replication: str, options: list[str] | None, level: str, replicas: int
    ) -> KeyspaceMode:
        from comity.keyspaces import options as choices
        from comity.measure.keyspaces import KeyspaceMode
        from comity.ops.redis_connection import parse_options
        from comity.protocols import load

        try:
            protocol = choices.find_protocol(load(), replication)
            checked = choices.checked_options(protocol, parse_options(options))
            given = choices.chosen_level(protocol, checked, replicas, level or None)
        except ValueError as error:
            self.usage_error(str(error))
        return KeyspaceMode(name=replication, replication=replication, options=checked, level=given)

    def builtin_modes(self) -> list[KeyspaceMode]:
        from comity.measure.keyspaces import KEYSPACE_MODES

        return list(KEYSPACE_MODES.values())

    # -- latency, availability, staleness

    def measure(self, kinds: Sequence[KeyspaceMode], topology: Topology, seeds: Sequence[int]) -> NoReturn:
        """Measure each replication mode, print the results next to its declared guarantees, and exit."""
        from comity.measure.campaign import MeasurementFailed, count_simulations, measure_all
        from comity.measure.charts import pacelc
        from comity.measure.keyspaces import Plan
        from comity.measure.results import discrepancies
        from comity.workers import Unfinished

        if any(kind.replication == "byzantine" for kind in kinds):
            self.usage_error(
                "byzantine keyspaces cannot be measured; use comity simulate --replication byzantine"
            )
        plans = [Plan(kind=kind, topology=topology) for kind in kinds]
        measured: list[Measurement] = []
        lost = ""
        try:
            with self.progress(count_simulations(plans, seeds)) as advance:
                for each in measure_all(plans, seeds, jobs=self.jobs, backend=self.backend, notify=self.warn):
                    if each is None:
                        advance()
                    else:
                        measured.append(each)
        except MeasurementFailed as found:
            typer.echo(f"comity measure: {found}", err=True)
            raise typer.Exit(exit_codes.BROKEN) from None
        except Unfinished as unfinished:
            lost = str(unfinished)
        promises = {}
        for plan in plans:
            promise = plan.kind.guarantees(plan.replicas)
            if promise is not None:
                promises[plan.kind.name] = promise
        disagreements = [
            line
            for each in measured
            if each.kind in promises
            for line in discrepancies(each, promises[each.kind])
        ]
        self.console.print(self.describe_setup(plans[0], seeds))
        self.console.print(
            "latencies: median / p99 of successful requests; RTT: latency in round trips to the nearest "
            "majority"
        )
        for each in measured:
            self.console.print(mode_table(each, promises.get(each.kind)))
        if len(measured) > 1:
            self.console.print(mode_comparison_table(measured, promises))
        for line in disagreements:
            self.console.print(f"DISAGREES: {line}", style="red")
        code, sentences = comparison_result([each.kind for each in measured], promises, disagreements)
        for sentence in sentences:
            self.console.print(sentence)
        if measured:
            self.write_results(pacelc(measured, promises, topology.source), measured, disagreements)
        if lost:
            typer.echo(f"comity measure: {lost}", err=True)
            code = exit_codes.CRASHED
        raise typer.Exit(code)

    def warn(self, sentence: str) -> None:
        """Print a warning to standard error."""
        self.progress_console.print(sentence, markup=False)

    def describe_setup(self, plan: Plan, seeds: Sequence[int]) -> str:
        regions = ", ".join(f"{name} {len(plan.topology.nodes_in(name))}" for name in plan.topology.regions)
        longest_ms = plan.topology.longest_round_trip_us() / 1000
        return (
            f"topology {plan.topology.name}: nodes in {regions}; longest round trip {longest_ms:g} ms; "
            f"seeds: {len(seeds)}; request deadline {plan.deadline_ms} ms; each minority in turn is "
            f"partitioned for {plan.partition_ms / 1000:g} s"
        )

    # -- failover

    def failover_times(
        self, kinds: Sequence[KeyspaceMode], topology: Topology, seeds: Sequence[int]
    ) -> NoReturn:
        """Measure how long writes stall after a node is killed, print the results, and exit."""
        from comity.measure.campaign import count_failover_trials, measure_failovers
        from comity.measure.charts import failover
        from comity.workers import Unfinished

        deadline_ms = 5_000
        gaps: list[FailoverSummary] = []
        running = measure_failovers(
            kinds,
            topology,
            seeds,
            deadline_ms=deadline_ms,
            jobs=self.jobs,
            backend=self.backend,
            notify=self.warn,
        )
        try:
            with self.progress(count_failover_trials(kinds, topology, seeds)) as advance:
                for each in running:
                    if isinstance(each, list):
                        gaps = each
                    else:
                        advance()
        except Unfinished as unfinished:
            typer.echo(f"comity measure: the failover time is unknown: {unfinished}", err=True)
            raise typer.Exit(exit_codes.CRASHED) from None
        table = Table(
            title="failover time: longest time without an acknowledged write after one node is killed"
        )
        for heading in ("keyspace", "killed", "worst", "median", "no fault", "by killed node"):
            table.add_column(heading, justify="left" if heading in ("keyspace", "killed") else "right")
        for gap in gaps:
            victims = ", ".join(f"{victim}: {longest:,.0f}" for victim, longest in gap.victims.items())
            table.add_row(
                gap.kind,
                gap.way,
                f"{gap.worst_ms:,.0f} ms",
                f"{gap.median_ms:,.0f} ms",
                f"{gap.usual_ms:,.0f} ms",
                victims,
            )
        self.console.print(table)
        self.write_results(failover(gaps, deadline_ms=deadline_ms, topology=topology.name), gaps, [])
        raise typer.Exit(0)

    # -- placement and load balancing

    def measure_latency_by_node(
        self, kind: KeyspaceMode, topology: Topology, seeds: Sequence[int]
    ) -> NoReturn:
        from comity.cli.measure_placement import locality_table
        from comity.measure.locality import measure_locality
        from comity.simulator.errors import ViolationFound

        try:
            found = measure_locality(kind, topology, seeds)
        except ViolationFound as broken:
            self.exit_with_violation(broken)
        self.console.print(f"topology {topology.name}; latencies are medians; seeds: {len(seeds)}")
        self.console.print(locality_table(kind.name, found))
        self.write_results("", found, [])
        raise typer.Exit(0)

    def measure_rebalancing(self, kind: KeyspaceMode, topology: Topology) -> NoReturn:
        from comity.cli.measure_placement import balance_table
        from comity.measure.balance import balance
        from comity.simulator.errors import ViolationFound

        try:
            found = balance(kind, topology, 0)
        except ViolationFound as broken:
            self.exit_with_violation(broken)
        self.console.print(balance_table(kind.name, found))
        self.console.print(f"balanced {found.took_ms / 1000:g} s after rebalancing was enabled:")
        for decision in found.decisions:
            self.console.print(f"  {decision}")
        self.write_results("", [found], [])
        raise typer.Exit(0)

    def compare_balancers(self) -> NoReturn:
        from comity.cli.measure_placement import balancing_table
        from comity.measure.balancers import SCENARIOS, compare_balancers
        from comity.measure.charts import balancing
        from comity.placement.balancers import BALANCERS

        with self.progress(len(BALANCERS) * len(SCENARIOS)) as advance:
            found, moved = compare_balancers(advance, self.jobs, self.backend)
        self.console.print(balancing_table(found, moved))
        self.write_results(balancing(found, moved), found, [])
        raise typer.Exit(0)

    def exit_with_violation(self, found: Exception) -> NoReturn:
        """Report an invariant violation or a simulation that failed to start, and exit."""
        typer.echo(f"comity measure: {found}", err=True)
        raise typer.Exit(exit_codes.BROKEN)

    # -- output

    def write_results(self, chart: str, figures: Sequence[Any], disagreements: Sequence[str]) -> None:
        """Print the results as JSON for --json, and write the files requested by --output and --svg."""
        import msgspec

        words = {"figures": msgspec.to_builtins(figures), "disagreements": list(disagreements)}
        if self.as_json:
            typer.echo(json.dumps(words, indent=1))
        if self.output is not None:
            self.output.parent.mkdir(parents=True, exist_ok=True)
            self.output.write_text(json.dumps(words, indent=1) + "\n")
            self.console.print(f"figures: {self.output}")
        if self.svg is not None:
            self.svg.parent.mkdir(parents=True, exist_ok=True)
            self.svg.write_text(chart)
            self.console.print(f"chart: {self.svg}")

    @contextmanager
    def progress(self, total: int) -> Iterator[Callable[[], None]]:
        """Show a progress bar for `total` simulations, and yield a function to call after each one."""
        from comity.workers import BackendMissing

        try:
            with progress_with_eta(total, self.progress_console) as advance:
                yield lambda: advance(1, "simulations")
        except BackendMissing as error:
            self.usage_error(str(error))


def comparison_result(
    measured: Sequence[str], promised: Collection[str], disagreements: Sequence[str]
) -> tuple[int, list[str]]:
    """Return the exit code and summary lines for the comparison of measurements with guarantees.

    `measured` names the measured modes, and `promised` the modes that declare guarantees.
    """
    sentences = [
        f"{kind} declares no guarantees, so there was nothing to compare"
        for kind in measured
        if kind not in promised
    ]
    if disagreements:
        return exit_codes.BROKEN, sentences
    if not any(kind in promised for kind in measured):
        return exit_codes.NOTHING_TESTED, sentences
    return exit_codes.HELD, [*sentences, "the measurements match the declared guarantees"]
