"""`comity simulate --replication two-phase` or `two-phase-classic`: a transaction whose coordinator
crashes.
"""

import json
from pathlib import Path
from typing import NoReturn

import typer

from comity.chaos import exit_codes
from comity.cli.simulate_files import write_diagram
from comity.cli.simulate_report import Simulations

TWO_PHASE_MODES = ("two-phase-classic", "two-phase")


def simulate_two_phase(
    simulations: Simulations, seeds: int, seed: int | None, diagram: Path | None
) -> NoReturn:
    """Crash the coordinator once per seed, report how long keys stayed locked, and exit."""
    from comity.simulator import two_phase

    protocol, first = simulations.protocol, simulations.start_seed
    numbers = range(first, first + seeds) if seed is None else (seed,)
    summary = two_phase.summary(protocol, two_phase.run(protocol, numbers))
    if seed is not None and diagram is not None:
        from comity.simulator.diagrams.space_time import Window

        window = Window(0, two_phase.ENDS_MS)
        write_diagram(two_phase.record(protocol, seed), diagram, window, two_phase.TITLES[protocol])
        summary["diagram"] = str(diagram)
    if simulations.as_json:
        typer.echo(json.dumps(summary, indent=2))
    else:
        torn, say = len(summary["torn"]), simulations.console.print
        say(f"{protocol}: {summary['transactions']:,} transactions with a one-second coordinator crash")
        say(f"  options: {simulations.seed_options(seeds) if seed is None else f'--seed {seed}'}")
        say(
            f"  {summary['committed']:,} committed, {summary['aborted']:,} aborted, "
            f"{torn} partially committed"
        )
        say(f"  keys blocked until the coordinator restarted: {summary['blocked']:,} times")
        say(f"  longest wait: {summary['longest_wait_ms']:.0f} ms")
        if summary["blocked"] and seed is None:
            one = f"--seed {summary['first_blocked']} --diagram blocked.svg"
            say(f"  example: comity simulate --replication {protocol} {one}")
        if "diagram" in summary:
            say(f"diagram: {diagram}")
    if not summary["transactions"]:
        raise typer.Exit(exit_codes.NOTHING_TESTED)
    raise typer.Exit(exit_codes.BROKEN if summary["torn"] else exit_codes.HELD)
