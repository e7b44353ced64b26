"""`comity lab`: experiments on classic results and impossibilities in distributed systems."""

import json
import runpy
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.progress import Progress

from comity.chaos import exit_codes
from comity.cli.errors import fail
from comity.cli.options import AsJson, complete_from, diagram_suffix_check
from comity.learn.lab import clocks, flp, generals, hashing, pictures, split_brain
from comity.learn.lab.adversary import Bivalent
from comity.learn.lab.system import Event, Refuted, System
from comity.measure import detectors as detection
from comity.simulator import two_phase as commitment

app = typer.Typer(add_completion=False)

CONTROL_EXPERIMENT_STEPS = 300
"""The step limit of the control experiments when no experiment is named on the command line."""
REPLAYABLE_EXPERIMENTS = [name for name, experiment in flp.EXPERIMENTS.items() if experiment.flp_applies]

Seed = Annotated[int, typer.Option(min=0, help="Random seed, or the first seed of several runs.")]
Seeds = Annotated[int, typer.Option(min=1, help="Number of runs.")]
Diagram = Annotated[
    Path | None,
    typer.Option(
        help="Write a diagram of the --seed run to this SVG file.", callback=diagram_suffix_check(".svg")
    ),
]


@app.command("flp")
def run_flp(
    experiments: Annotated[
        list[str] | None,
        typer.Argument(
            help=f"Experiments to run: {', '.join(flp.EXPERIMENTS)} (default: all).",
            autocompletion=complete_from(*flp.EXPERIMENTS),
        ),
    ] = None,
    steps: Annotated[
        int,
        typer.Option(
            min=1,
            help=(
                f"Step limit per run. Controls stop at {CONTROL_EXPERIMENT_STEPS} steps unless you name them."
            ),
        ),
    ] = 10_000,
    seeds: Annotated[int, typer.Option(min=1, help="Number of runs of coins, detector and raft.")] = 20,
    seed: Seed = 0,
    adversary: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            help="Use the choose(system) function in this Python file as the adversary.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Demonstrate the FLP result: message delays alone can prevent consensus.

    The coins, detector and raft experiments each add an assumption that lets consensus finish. Their
    controls, whose names contain a hyphen, remove it again. Exit status 3: an experiment that should decide
    did not, or one that should stay undecided did not.

    \b
    Example:
      comity lab flp deterministic coins --steps 1000 --seeds 5
    """
    chosen = {name: _find_experiment(name, list(flp.EXPERIMENTS)) for name in experiments or flp.EXPERIMENTS}
    make: Callable[[], flp.Adversary] = partial(_load_adversary, adversary) if adversary else Bivalent
    rows, unmet = [], []
    with _experiment_progress(as_json) as bar:
        for name, experiment in chosen.items():
            most = min(steps, CONTROL_EXPERIMENT_STEPS) if "-" in name and not experiments else steps
            if experiment.expects_decision:
                numbers = bar.track(range(seed, seed + seeds), description=name)
                row = flp.tally(name, (flp.Run(experiment, each, make()).play(most) for each in numbers))
                met = row["decided"] == seeds
            else:
                stepped = partial(bar.advance, bar.add_task(name, total=most))
                row = flp.tally(name, [flp.Run(experiment, seed, make()).play(most, stepped)])
                met = row["steps_undecided"] == most and row["proved_bivalent"] in (None, most)
            rows.append(row)
            if not met:
                unmet.append(
                    f"{name} "
                    + (
                        "did not decide in every run."
                        if experiment.expects_decision
                        else "escaped the adversary."
                    )
                )
    notes = [f"{name}: {experiment.summary}" for name, experiment in chosen.items()]
    notes += [
        "",
        "Delays are in steps. With several seeds, the table shows the longest run and delay.",
        *unmet,
    ]
    if proved := next((row for row in rows if row["proved_bivalent"]), None):
        words = f"{proved['experiment']} --seed {seed} --step {proved['proved_bivalent']}"
        notes.append(f"Show the witnesses: comity lab replay {words}")
    _report(rows, as_json, "\n".join(notes))
    raise typer.Exit(exit_codes.UNDECIDED if unmet else exit_codes.HELD)


@app.command()
def replay(
    experiment: Annotated[
        str,
        typer.Argument(
            help=f"One of {', '.join(REPLAYABLE_EXPERIMENTS)}.",
            autocompletion=complete_from(*REPLAYABLE_EXPERIMENTS),
        ),
    ] = "deterministic",
    step: Annotated[int, typer.Option(min=1, help="Step of `comity lab flp` to examine.")] = 6,
    seed: Seed = 0,
    diagram: Diagram = None,
    as_json: AsJson = False,
) -> None:
    """Show that an FLP step is bivalent by replaying one continuation per decision.

    \b
    Example:
      comity lab replay --step 6 --diagram bivalent.svg
    """
    adversary, witnesses, panels = Bivalent(), [], []
    with _experiment_progress(as_json) as bar:
        run = flp.Run(_find_experiment(experiment, REPLAYABLE_EXPERIMENTS), seed, adversary)
        run.play(step, partial(bar.advance, bar.add_task(experiment, total=step)))
    if run.bivalent_steps != step:
        fail("lab", f"only {run.bivalent_steps} of {step} steps have two witnesses", exit_codes.UNDECIDED)
    lines = [f"The inputs are {run.system.inputs}. After step {step:,} no node has decided."]
    for opening, bit in (("Either", 0), ("Or", 1)):
        witness = adversary.witnesses[bit]
        decisions, panel = flp.replay(run, witness)
        witnesses.append({"steps": list(map(str, witness)), "decisions": decisions})
        panels.append(panel)
        lines += [f"{opening}:", *(f"  {event}" for event in witness), f"  {panel.heading}."]
    _draw(diagram, f"Two continuations (blue) of the same run (grey) after step {step:,}", panels)
    whole = {"inputs": run.system.inputs, "schedule": list(map(str, run.schedule)), "witnesses": witnesses}
    typer.echo(json.dumps(whole, indent=2) if as_json else "\n".join(lines))


@app.command("generals")
def two_generals(
    messengers: Annotated[int, typer.Option(min=1, max=16, help="Maximum number of messengers.")] = 6,
    as_json: AsJson = False,
) -> None:
    """Demonstrate the Two Generals problem by trying every decision rule.

    \b
    Example:
      comity lab generals --messengers 4
    """
    note = (
        "Safe: neither general attacks alone.\nUseful: both attack if all messengers arrive, and the "
        "second never attacks without an order."
    )
    _report([generals.count_rule_pairs(most) for most in range(1, messengers + 1)], as_json, note)


@app.command()
def two_phase(seeds: Seeds = 200, seed: Seed = 0, as_json: AsJson = False) -> None:
    """Show how a coordinator crash blocks two-phase commit.

    \b
    Example:
      comity lab two-phase --seeds 20
    """
    rows, note = [], "Blocked: keys stayed locked until the coordinator restarted."
    with _experiment_progress(as_json) as bar:
        for kind in commitment.SCENARIO_BY_PROTOCOL:
            numbers = bar.track(range(seed, seed + seeds), description=kind)
            summary = commitment.summary(kind, commitment.run(kind, numbers))
            if summary["torn"]:
                raise Refuted(f"{kind} violated atomicity with seeds {summary['torn']}")
            rows.append({key: summary[key] for key in ("protocol", "committed", "aborted", "blocked")})
            if summary["blocked"]:
                words = f"--replication {kind} --seed {summary['first_blocked']} --diagram blocked.svg"
                note += f"\nExample: comity simulate {words}"
    _report(rows, as_json, note)


@app.command("clocks")
def three_clocks(
    events: Annotated[
        int, typer.Option(min=2, max=500, help="Number of events. The diagram shows the first 12.")
    ] = 100,
    seed: Seed = 0,
    diagram: Diagram = None,
    as_json: AsJson = False,
) -> None:
    """Compare how wall, Lamport and vector clocks order events.

    \b
    Example:
      comity lab clocks --seed 2 --diagram clocks.svg
    """
    talked = clocks.generate_events(seed, events)
    _draw(diagram, "The happened-before relation", [clocks.panel(talked[:12])])
    rows = [clocks.count_ordering_errors(talked, clock) for clock in ("wall", "lamport", "vector")]
    _report(rows, as_json, "A pair of events is causal if one happened before the other.")


@app.command("split-brain")
def run_split_brain(
    seeds: Seeds = 1000, seed: Seed = 0, diagram: Diagram = None, as_json: AsJson = False
) -> None:
    """Pause a lease holder, with and without fencing tokens.

    \b
    Example:
      comity lab split-brain --seed 5 --diagram brain.svg
    """
    both = (False, True)
    _draw(
        diagram,
        "A paused worker writes after its lease has expired",
        [split_brain.LeaseRun(seed, each).panel for each in both],
    )
    rows = [split_brain.count_increments(range(seed, seed + seeds), fencing) for fencing in both]
    _report(rows, as_json, "Lost: acknowledged increments that are missing from the counter.")


@app.command()
def detectors(seed: Seed = 1, as_json: AsJson = False) -> None:
    """Compare the detection time and false positives of failure detectors.

    \b
    Example:
      comity lab detectors
    """
    rows = [
        {"detector": row.detector, "knows_after_ms": round(row.first.median_ms)}
        | {f"wrong_if_{name}": round(wrong.deaths) for name, wrong in row.wrong.items()}
        for row in detection.measure([3], seed=seed)
    ]
    note = (
        "The last three columns count false positives per node per hour in a three-node cluster,\n"
        "with 10% message loss, with process pauses, or with one slow node."
    )
    _report(rows, as_json, note, ("detector", "detection time (ms)", "message loss", "pauses", "slow node"))


@app.command("hashing")
def run_hashing(
    nodes: Annotated[int, typer.Option(min=1, max=100, help="Number of nodes before the addition.")] = 9,
    as_json: AsJson = False,
) -> None:
    """Count the keys that each hashing scheme moves when a node is added.

    \b
    Example:
      comity lab hashing --nodes 9
    """
    rows = [hashing.count_moved_keys(rule, nodes) for rule in hashing.RULES]
    _report(rows, as_json, f"The new node's fair share is {hashing.KEYS // (nodes + 1):,}.")


def _find_experiment(name: str, names: list[str]) -> flp.Experiment:
    if name not in names:
        raise typer.BadParameter(f"{name!r} is not one of {', '.join(names)}")
    return flp.EXPERIMENTS[name]


def _load_adversary(file: Path) -> flp.Adversary:
    """Load an adversary from a Python file. The file is run again for each seed, so no state carries over."""

    def guarded(call: Callable[..., Any], argument: object) -> Any:
        """Call the user's code with its output sent to standard error. If it raises, report that and exit."""
        try:
            with redirect_stdout(sys.stderr):
                return call(argument)
        except Exception as error:  # noqa: BLE001  # a bug in the user's file, not in this command
            own = [each for each in traceback.extract_tb(error.__traceback__) if each.filename == str(file)]
            line = f", line {own[-1].lineno}" if own else ""
            fail("lab", f"{file}{line}: {type(error).__name__}: {error}", exit_codes.UNUSABLE)

    def checked(system: System) -> Event:
        """Ask the user's `choose` for the next event, and exit unless that event is pending."""
        pending, event = list(system.pending), guarded(choose, system)
        if event not in pending:
            fail(
                "lab",
                f"{file}: choose returned {event!r}, which is not in system.pending",
                exit_codes.UNUSABLE,
            )
        return pending[pending.index(event)]

    choose = guarded(runpy.run_path, str(file)).get("choose")
    if not callable(choose):
        fail("lab", f"{file} has no function choose(system)", exit_codes.UNUSABLE)
    return checked


@contextmanager
def _experiment_progress(as_json: bool) -> Iterator[Progress]:
    """Yield a progress display, and exit with an error if the block raises `Refuted`."""
    console = Console(stderr=True)
    try:
        with Progress(console=console, transient=True, disable=as_json or not console.is_terminal) as bar:
            yield bar
    except Refuted as error:
        fail("lab", str(error), exit_codes.BROKEN)


def _draw(file: Path | None, title: str, panels: Sequence[pictures.Panel]) -> None:
    if file is not None:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(pictures.draw(title, panels), encoding="utf-8")
        except OSError as error:
            fail("lab", f"cannot write {file}: {error.strerror}", exit_codes.UNUSABLE)


def _report(rows: Sequence[Mapping[str, Any]], as_json: bool, note: str, headers: Sequence[str] = ()) -> None:
    """Print rows as JSON, or as a table with a note. The headers default to the keys of a row."""
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
        return
    headers = headers or [key.replace("_", " ") for key in rows[0]]
    lines = [list(headers), *(list(map(_format_table_cell, row.values())) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for name, *figures in lines:
        typer.echo("  ".join([name.ljust(widths[0]), *map(str.rjust, figures, widths[1:])]))
    typer.echo(f"\n{note}")


def _format_table_cell(value: str | int | None) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else value or "-"
