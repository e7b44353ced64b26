"""`comity chaos`: inject faults into real processes and check the clients' histories."""

import json
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Annotated, NoReturn

import typer
from rich.console import Console
from rich.progress import Progress

from comity.chaos import exit_codes
from comity.chaos.byzantine import BYZANTINE_KEYSPACE, ByzantineRun
from comity.chaos.cluster import Cluster, NotConverged
from comity.chaos.faults import COOLDOWN_S, FAULT_FAMILIES, FaultEvent, FaultFamilies, Nemesis
from comity.chaos.guarantees import KeyspaceWorkload, LevelWorkload
from comity.chaos.network import CannotCutLinks, Loopback, Namespaces, Network
from comity.chaos.run import Run
from comity.chaos.scenario import Workload
from comity.chaos.slow_links import SlowLinks
from comity.chaos.targets import find_target
from comity.chaos.targets.scenario import TargetRun
from comity.chaos.targets.target import Unusable
from comity.chaos.transactions import HISTORY_NAME, TransactionWorkload
from comity.chaos.upgrade import NoSuchVersion, UpgradeNemesis, unpack_release
from comity.chaos.verdict import Evidence, RunVerdict, check_run
from comity.checkers.history import Outcome
from comity.cli.options import AsJson, Engine
from comity.cli.value_options import duration_option
from comity.ops import login
from comity.ops.processes import ProcessFailed

TargetName = Annotated[
    str,
    typer.Option(
        metavar="NAME", help="Test etcd or postgresql instead, or etcd's API of comity: comity-etcd."
    ),
]


def chaos(
    minutes: Annotated[
        float, duration_option("How long to inject faults, in minutes.", "m", least=0.05)
    ] = 5.0,
    nodes: Annotated[
        int | None, typer.Option(min=1, max=9, help="Number of nodes (default: 3, or 4 with --byzantine).")
    ] = None,
    cut_links: Annotated[
        bool, typer.Option(help="Also inject network partitions (needs Linux, root, ip and iptables).")
    ] = False,
    clients: Annotated[int, typer.Option(min=1, help="Number of concurrent clients.")] = 10,
    rate: Annotated[
        float, typer.Option(min=1, help="Maximum operations per second, across all clients.")
    ] = 300.0,
    seed: Annotated[
        int | None, typer.Option(help="Seed for faults and operations (default: random).")
    ] = None,
    faults: Annotated[
        str,
        typer.Option(
            help=f"Comma-separated fault types: {', '.join(FAULT_FAMILIES)}. With --earlier, none is also "
            "accepted. Each --target has its own types.",
            metavar="LIST",
        ),
    ] = "",
    all_keyspaces: Annotated[
        bool,
        typer.Option(
            "--all-keyspaces", help="Also test a keyspace of every replication mode against its guarantee."
        ),
    ] = False,
    transactions: Annotated[
        bool,
        typer.Option(
            "--transactions",
            help="Also test transactions that span keyspaces of different replication modes.",
        ),
    ] = False,
    byzantine: Annotated[
        bool,
        typer.Option(
            "--byzantine",
            help="Make one node malicious; clients verify replies from a quorum of a Byzantine keyspace.",
        ),
    ] = False,
    earlier: Annotated[
        str,
        typer.Option(
            metavar="WHEEL|REVISION",
            help="Test a rolling upgrade from this version: upgrade, roll back, upgrade again and finalize.",
        ),
    ] = "",
    secure: Annotated[
        bool,
        typer.Option(
            "--secure", help="Enable TLS on all ports and user authentication, as comity init does."
        ),
    ] = False,
    target: TargetName = "",
    setting: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE", help="Setting for --target, such as replication=synchronous. Repeatable."
        ),
    ] = None,
    engine: Engine = "rocksdb",
    keep: Annotated[
        bool, typer.Option(help="Keep the nodes' data and logs. They are always kept after a violation.")
    ] = False,
    history: Annotated[Path, typer.Option(help="File to write the history to.")] = Path(
        "results/chaos-history.jsonl"
    ),
    as_json: AsJson = False,
    round_trip: Annotated[
        float, duration_option("Round-trip time between nodes, in milliseconds.", "ms", least=0, most=10_000)
    ] = 0,
    bandwidth: Annotated[
        int,
        typer.Option(
            min=0, metavar="MBIT/S", help="Bandwidth into each node from its peers; 0 is unlimited."
        ),
    ] = 0,
) -> None:
    """Inject faults into a temporary local cluster and check its guarantees.

    redis-py clients send commands while nodes are killed, paused, restarted and, with --cut-links,
    partitioned. The command then heals the cluster, reads every key, checks linearizability, looks for
    lost writes and compares the replicas.

    Exit codes: 0 all guarantees held; 1 violation; 2 usage error, or links cannot be cut on this machine;
    3 unknown; 4 no write was acknowledged; 70 the cluster did not start.

    \b
    Example:
        comity chaos --minutes 1 --faults kill,pause --seed 7
    """
    seed = random.SystemRandom().randrange(1 << 32) if seed is None else seed
    nodes = nodes or (4 if byzantine else 3)
    if byzantine and (nodes < 4 or secure):
        raise typer.BadParameter("--byzantine needs at least four nodes and cannot be combined with --secure")
    if byzantine and earlier:
        raise typer.BadParameter("--byzantine cannot be combined with --earlier")
    if target and (all_keyspaces or transactions or byzantine or earlier or secure or engine != "rocksdb"):
        raise typer.BadParameter(
            "--target cannot be combined with --all-keyspaces, --transactions, --byzantine, "
            "--earlier, --secure or --engine, which apply only to comity nodes"
        )
    if (round_trip or bandwidth) and (target or cut_links):
        raise typer.BadParameter(
            "--round-trip and --bandwidth cannot be combined with --target or --cut-links"
        )
    if setting and not target:
        raise typer.BadParameter("--setting needs --target")
    if target and clients < 2:
        raise typer.BadParameter("--target needs at least two clients: a writer and a reader")
    console = Console(stderr=as_json, highlight=False, soft_wrap=True)
    history.parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, _interrupt)
    network: Network | None = None
    links = SlowLinks(round_trip / 1000, bandwidth) if round_trip or bandwidth else None
    try:
        kind = find_target(target) if target else None
        known = kind.faults() if kind else FAULT_FAMILIES
        families = (
            [] if earlier and faults == "none" else _selected_fault_types(faults, cut_links, nodes, known)
        )
        given = (families, seed, clients, rate, history, console)
        endpoints = range(1, nodes * (kind.endpoints_per_node if kind else 1) + 1)
        network = Namespaces(endpoints) if cut_links else Loopback(endpoints)
        if kind is not None:
            with kind(nodes, network, **dict(each.partition("=")[::2] for each in setting or ())) as other:
                other.keep = keep
                _run_and_exit(TargetRun(other, *given), minutes, as_json)
        relays = {
            node: links.relay_to(network.endpoint(node).peer_port) for node in range(1, nodes + 1) if links
        }
        with Cluster(nodes, network=network, engine=engine, secure=secure, proxy_ports=relays) as cluster:
            cluster.keep = keep
            login.use(cluster.login)
            package = unpack_release(earlier, cluster.directory) if earlier else None
            for node in cluster.nodes:
                node.package = package
            byzantine_run = ByzantineRun(cluster) if byzantine else None
            _run_and_exit(_Run(cluster, *given, all_keyspaces, transactions, byzantine_run), minutes, as_json)
    except (CannotCutLinks, NoSuchVersion, Unusable) as error:
        _fail(str(error), exit_codes.UNUSABLE)
    except (ProcessFailed, NotConverged) as error:
        _fail(str(error), exit_codes.CRASHED)
    except KeyboardInterrupt:
        _fail("interrupted; all processes that it started have been stopped", exit_codes.INTERRUPTED)
    finally:
        if network is not None:
            network.close()
        if links is not None:
            links.close()


def _run_and_exit(run: Run, minutes: float, as_json: bool) -> NoReturn:
    judgement = run.execute(minutes * 60)
    run.cluster.keep |= judgement.exit_status != exit_codes.HELD
    options = (
        f"--seed {run.seed} --minutes {minutes:g} --nodes {len(run.cluster.nodes)} --clients {run.clients} "
        f"--rate {run.rate:g} --faults {','.join(run.families) or 'none'}"
    )
    if as_json:
        typer.echo(json.dumps(run.to_json(judgement) | {"options": options}, indent=2))
    else:
        run.show(judgement, options)
    raise typer.Exit(judgement.exit_status)


def _selected_fault_types(faults: str, cut_links: bool, nodes: int, known: FaultFamilies) -> list[str]:
    wanted = [name.strip() for name in faults.split(",") if name.strip()]
    for name in wanted:
        if name not in known:
            raise typer.BadParameter(f"unknown fault type {name!r}: choose from {', '.join(known)}")
    if "cut" in wanted and not cut_links:
        raise typer.BadParameter("the fault type 'cut' needs --cut-links")
    if cut_links and nodes < 2:
        raise typer.BadParameter("--cut-links needs at least two nodes")
    # Resharding is not a fault, so it runs only on request.
    usual = [name for name in known if name != "move"]
    return wanted or [name for name in usual if cut_links or name != "cut"]


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Handle SIGTERM like Ctrl-C."""
    raise KeyboardInterrupt


def _fail(reason: str, code: int) -> NoReturn:
    typer.echo(f"comity chaos: {reason}", err=True)
    raise typer.Exit(code)


@dataclass
class _Run(Run):
    """A chaos run against a comity cluster, rather than against another system (--target)."""

    cluster: Cluster
    all_keyspaces: bool = False
    """Whether to also test a keyspace of every replication mode."""
    transactions: bool = False
    """Whether to also test transactions that span keyspaces."""
    byzantine: ByzantineRun | None = None

    def execute(self, seconds: float) -> RunVerdict:
        cluster = self.cluster
        cluster.start()
        self.print_configuration()
        addresses = [(node.endpoint.host, node.endpoint.redis_port) for node in cluster.nodes]
        with (
            Workload(
                self.byzantine.addresses if self.byzantine else addresses,
                prefix=f"{BYZANTINE_KEYSPACE}:" if self.byzantine else "",
                clients=self.clients,
                rate=self.rate,
                seed=self.seed,
                history_file=self.history_file,
            ) as trial,
            self.progress() as progress,
        ):
            levels = LevelWorkload(addresses, self.seed)
            keyspaces = KeyspaceWorkload(addresses, self.seed) if self.all_keyspaces else None
            transactions = TransactionWorkload(addresses, self.seed) if self.transactions else None
            if keyspaces is not None:
                keyspaces.create()
            if transactions is not None:
                transactions.create()
            cluster.settle()
            given = (cluster, self.families, self.seed, self._fault_recorder(trial))
            upgrade = UpgradeNemesis(*given) if cluster.nodes[0].package else None
            nemesis = upgrade or Nemesis(*given)
            self.events = nemesis.events
            task = progress.add_task("chaos", total=seconds, status="")
            trial.start()
            levels.start()
            if keyspaces is not None:
                keyspaces.start()
            if transactions is not None:
                transactions.start()
            nemesis.start()
            began = time.monotonic()
            while (passed := time.monotonic() - began) < seconds and nemesis.is_alive():
                progress.update(task, completed=passed, status=self._status(trial))
                time.sleep(0.1)
            progress.update(task, completed=seconds, status="healing")
            nemesis.finish()
            missed = list(nemesis.recoveries_missed)
            if nemesis.error is not None:
                raise nemesis.error
            missed += self.wait_for_recovery()
            time.sleep(COOLDOWN_S)
            trial.finish()
            levels.finish()
            self.level_files = levels.save(self.history_file)
            losses: dict[str, str] = {}
            if upgrade is not None:
                losses["upgrade"], errors = upgrade.verdict(trial.errors())
                missed += errors
            if transactions is not None:
                transactions.finish()
                self.level_files |= transactions.save(self.history_file)
                missed += transactions.balance_violations()
                left = transactions.count_resolved(cluster.directory)
                losses[HISTORY_NAME] = (
                    f"{left:,} transactions were resolved by a node other than their coordinator"
                )
            if keyspaces is not None:
                keyspaces.finish()
                self.level_files |= keyspaces.save(self.history_file)
                progress.add_task("comparing keyspaces", total=None, status="")
                too_much, lost = keyspaces.count_lost_writes()
                losses |= lost
                missed += [*keyspaces.check_convergence(cluster), *too_much]
            missed += self._read_final_values(trial, progress)
            if self.byzantine is not None:
                losses[BYZANTINE_KEYSPACE], wronged = self.byzantine.finish()
                missed += wronged
            digests, apart = self._digests(progress)
            progress.add_task("checking linearizability", total=None, status="")
            self.counts = trial.counts
            evidence = Evidence(
                history=trial.history(),
                final=trial.final_values,
                digests=digests,
                unexpected=trial.unexpected_errors(),
                crashes=nemesis.crashes,
                missed=[*missed, *apart],
                faults=[(event.began_ns, event.healed_ns) for event in self.events],
                levels=levels.histories(),
                keyspaces={
                    name: history
                    for each in (keyspaces, transactions)
                    if each is not None
                    for name, history in each.histories().items()
                },
                losses=losses,
            )
            return check_run(evidence)

    def _fault_recorder(self, trial: Workload) -> Callable[[FaultEvent], None]:
        """Return a callback that records the start or the healing of a fault in the workload's history."""

        def note(event: FaultEvent) -> None:
            trial.record_fault("heal" if event.healed_ns else event.kind, event.detail)

        return note

    def _status(self, trial: Workload) -> str:
        last = self.events[-1] if self.events else None
        doing = f"{last.kind} ({last.detail})" if last is not None and not last.healed_ns else "no fault"
        ok, fail, info = (trial.counts[outcome] for outcome in (Outcome.OK, Outcome.FAIL, Outcome.INFO))
        return f"{ok:,} ok, {fail:,} failed, {info:,} unknown; {len(self.events)} faults; {doing}"

    def _read_final_values(self, trial: Workload, progress: Progress) -> list[str]:
        """Read the final value of every key. Return a list with the error if that fails, or else an empty
        one.
        """
        task = progress.add_task("reading every key", total=None, status="")
        try:
            trial.read_everything(lambda done, total: progress.update(task, completed=done, total=total))
        except NotConverged as silent:
            return [str(silent)]
        return []

    def _digests(self, progress: Progress) -> tuple[dict[int, tuple[int, str]], list[str]]:
        """Return the state digests of the honest replicas by node ID, and a list with the error if they do
        not converge.
        """
        progress.add_task("comparing replicas", total=None, status="")
        try:
            if self.byzantine is not None:
                return self.cluster.digests(keyspace=BYZANTINE_KEYSPACE, nodes=self.byzantine.honest), []
            return self.cluster.digests(), []
        except NotConverged as apart:
            return {}, [str(apart)]
