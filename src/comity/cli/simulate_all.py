"""`comity simulate --all`: run the same seeds for every replication mode."""

import json
from typing import Any, NoReturn

import typer
from rich.console import Console
from rich.table import Table

from comity.cli.progress import seed_summary
from comity.cli.simulate_mutants import TABLE_WIDTH
from comity.cli.simulate_report import MAX_SHRUNK_FAILURES, Simulations, exit_code_of


def simulate_every_mode(
    simulations: Simulations, nodes: int, duration_ms: int, rate: int, seeds: int
) -> NoReturn:
    """Simulate every built-in replication mode that has a simulation profile in `TRIALS`, print one summary
    table, and exit.
    """
    from comity.simulator.sim_profiles import TRIALS

    table = Table()
    for heading in (
        "mode",
        "level",
        "seeds passed",
        "faults",
        "operations",
        "states",
        "last new behaviour",
        "speed",
    ):
        table.add_column(heading, no_wrap=True)
    outcomes: dict[str, Any] = {}
    codes: list[int] = []
    plans = []
    for trial in TRIALS.values():
        simulations.protocol = trial.name
        plans.append(simulations.plan(nodes, duration_ms, rate, ""))
    summaries = simulations.run(plans, seeds)
    for trial, plan, summary in zip(TRIALS.values(), plans, summaries, strict=True):
        codes.append(exit_code_of(summary))
        outcomes[trial.name] = {
            "level": trial.level,
            "program": simulations.edition.program,
            "options": simulations.campaign_options(plan, seeds),
            **summary.to_json(),
        }
        for number in list(summary.failures)[:MAX_SHRUNK_FAILURES]:
            violation = summary.failures[number]
            saved = simulations.save_failing_case(plan.failing_case(number, violation))
            if not simulations.as_json:
                simulations.print_violation(number, violation, f"\n{trial.name}: ")
                simulations.print_paths(saved)
        if not simulations.as_json:
            simulations.print_seeds_without_verdict(summary, f"{trial.name}: ")
        table.add_row(
            trial.name,
            trial.level,
            f"{summary.passed:,} of {summary.seeds:,}",
            f"{sum(summary.faults.values()):,}",
            f"{sum(summary.operations.values()):,}",
            f"{summary.confidence.states.seen:,}",
            f"seed {summary.confidence.behaviours.last_new_seed}" if summary.covered.behaviours else "",
            f"{summary.speed:.0f}/s per core",
        )
    if simulations.as_json:
        typer.echo(json.dumps(outcomes, indent=2))
    else:
        width = None if simulations.console.is_terminal else TABLE_WIDTH
        Console(highlight=False, markup=False, width=width).print(table)
        sizes = ", ".join(map(str, sorted({plan.nodes for plan in plans})))
        simulations.console.print(
            f"options: {simulations.seed_options(seeds)} --seconds {duration_ms / 1000:g} --rate {rate} "
            f"--nodes {sizes}"
        )
        simulations.console.print(seed_summary(summaries))
        simulations.console.print(simulations.summary_line(simulations.worst_exit_code(codes)))
    raise typer.Exit(simulations.worst_exit_code(codes))
