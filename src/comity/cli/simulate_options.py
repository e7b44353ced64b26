"""The scenario options of `comity simulate`, and the report's rows on coverage and statistical confidence."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from comity.parsing import MAX_SETTINGS_BYTES, read_json, read_text, read_toml
from comity.parsing.files import FileTooLarge

if TYPE_CHECKING:
    from comity.simulator.campaign import Plan
    from comity.simulator.coverage import Confidence, Novelty
    from comity.simulator.runtime.topologies import Topology

DEFAULT_NODES = 5
MAX_SCHEDULE_CHARS = 200_000


def topology_of(name: str) -> Topology:
    """Return a built-in topology, or load one from a TOML or JSON file. Raise `TopologyError` or
    `OSError`.
    """
    from comity.simulator.runtime.topologies import parse, topology_named

    suffix = Path(name).suffix.lower()
    if suffix not in (".toml", ".json"):
        return topology_named(name)
    read = read_json if suffix == ".json" else read_toml
    return parse(read(name, MAX_SETTINGS_BYTES), name, json=suffix == ".json")


def _read_schedule(path: Path) -> str:
    with suppress(FileTooLarge):
        text = read_text(path, MAX_SETTINGS_BYTES)
        if len(text) <= MAX_SCHEDULE_CHARS:
            return text
    raise ValueError(f"a schedule may have at most {MAX_SCHEDULE_CHARS:,} characters")


@dataclass(frozen=True)
class ScenarioOptions:
    """The unparsed values of --faults, --without, --topology and --schedule."""

    faults: str = ""
    without: str = ""
    topology: str = ""
    schedule: str = ""

    @property
    def arguments(self) -> tuple[str, ...]:
        """The options that were set, as command-line arguments."""
        return tuple(word for name, value in asdict(self).items() if value for word in (f"--{name}", value))

    def apply_to(self, plan: Plan) -> Plan:
        """Return the plan with these options applied. Raise `ValueError` or `OSError` if they are invalid.

        `plan.nodes` is 0 if the user did not pass --nodes.
        """
        from msgspec.structs import replace

        from comity.simulator import schedule_text
        from comity.simulator.mutants import mutant_named
        from comity.simulator.scenario import (
            Choice,
            applicable_fault_kinds,
            parse_fault_kinds,
            schedule_commands_of,
        )

        if not self.arguments:
            return replace(plan, nodes=plan.nodes or DEFAULT_NODES)
        fixed = mutant_named(plan.mutant).nodes if plan.mutant else plan.nodes
        topology = topology_of(self.topology) if self.topology else None
        nodes = fixed or (len(topology.nodes) if topology else DEFAULT_NODES)
        schedule = None
        if self.schedule:
            if self.faults or self.without or plan.mixed:
                raise ValueError("--schedule cannot be combined with --faults, --without or --mixed")
            try:
                schedule = schedule_text.read(
                    _read_schedule(Path(self.schedule)), nodes, schedule_commands_of(plan.trial)
                )
            except ValueError as error:
                raise ValueError(f"{self.schedule}: {error}") from None
            if fixed not in (0, nodes := schedule.nodes):
                raise ValueError(
                    f"{self.schedule} has {nodes} nodes, but {plan.mutant or '--nodes'} requires {fixed}"
                )
        if topology and len(topology.nodes) != nodes:
            topology = topology.with_nodes(nodes)
        only, without = (
            parse_fault_kinds(self.faults) if self.faults else None,
            parse_fault_kinds(self.without),
        )
        applicable = set(applicable_fault_kinds(plan.trial, nodes))
        of_backup = (only or frozenset()) & parse_fault_kinds("backup")
        if of_backup and _has_backup(replace(plan, nodes=nodes, choice=Choice(topology=topology))):
            applicable |= of_backup
        if only and not (only - without) & applicable:
            why = "".join(
                f" ({family} faults apply to {scope} only)"
                for family, scope in (("membership", "raft"), ("backup", "the self-tests' combined workload"))
                if (only - without) & parse_fault_kinds(family)
            )
            raise ValueError(
                f"no fault in --faults {self.faults} applies to {plan.trial.name}{why}; pass other faults, "
                "or none"
            )
        if plan.mixed and "upgrade" in without:
            raise ValueError("--mixed cannot be combined with --without upgrade")
        if plan.mixed and only is not None:
            only |= parse_fault_kinds("upgrade")
        choice = Choice(only=only, without=without, topology=topology, story=schedule, words=self.arguments)
        return replace(
            plan, nodes=nodes, choice=choice, mixed=plan.mixed or only == parse_fault_kinds("upgrade")
        )


def _has_backup(plan: Plan) -> bool:
    """Return whether the seeds of a plan run the combined workload."""
    return any(case.combined for case in (plan.case(0), *plan.further_cases(0)))


def confidence_rows(confidence: Confidence) -> list[tuple[str, str]]:
    """Return the report rows on state coverage and statistical confidence."""
    known, share = confidence.yardstick, confidence.failing_share_below
    rows = [
        ("states covered", _format_coverage(confidence.states)),
        ("behaviours", _format_coverage(confidence.behaviours)),
        ("newest behaviour", confidence.newest_behaviour or "none"),
    ]
    if share is None:
        return rows
    return [
        *rows,
        ("failure rate", f"below {100 * share:.3g} % of seeds in this configuration (95 % confidence)"),
        (
            "mutant baseline",
            f"this many seeds catch {known.caught} of {known.mutants} mutants of {known.of}",
        ),
        ("", f"with targeted faults, half of them need at most {known.median_seeds} seed(s)"),
        ("", f"the hardest, {known.hardest}, needs {known.most_seeds}"),
    ]


def _format_coverage(of: Novelty) -> str:
    if of.last_new_seed is None:
        return "none"
    return (
        f"{of.seen:,}; last new one in seed {of.last_new_seed}, {of.seeds_since:,} seed(s) before the end; "
        f"{of.unique_seeds:,} seed(s) found a unique one"
    )
