"""`comity lab`: what cannot be done, as experiments."""

from __future__ import annotations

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

from comity.console import exits
from comity.console.options import AsJson, among, ending_in
from comity.console.port import fail
from comity.lab import clocks, flp, generals, hashing, pictures, split_brain
from comity.lab.adversary import Bivalent
from comity.lab.system import Event, Refuted, System
from comity.simulator import commitment, detection

app = typer.Typer(add_completion=False)

CONTROL_STEPS = 300
PROVABLE = [name for name, experiment in flp.EXPERIMENTS.items() if experiment.provable]

Seed = Annotated[int, typer.Option(min=0, help="The seed; of several runs, that of the first.")]
Seeds = Annotated[int, typer.Option(min=1, help="How many runs.")]
Diagram = Annotated[
    Path | None, typer.Option(help="Draw the run of --seed into this SVG file.", callback=ending_in(".svg"))
]


@app.command("flp")
def starve(
    experiments: Annotated[
        list[str] | None,
        typer.Argument(
            help=f"Some of {', '.join(flp.EXPERIMENTS)}; by default all.",
            autocompletion=among(*flp.EXPERIMENTS),
        ),
    ] = None,
    steps: Annotated[
        int, typer.Option(min=1, help=f"When a run ends; a control that is not named has {CONTROL_STEPS}.")
    ] = 10_000,
    seeds: Annotated[int, typer.Option(min=1, help="How many runs each way out has.")] = 20,
    seed: Seed = 0,
    adversary: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Run this Python file, and ask its choose(system)."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Keep consensus undecided by delays; try the ways out.

    The ways out are coins, detector and raft. Their controls, whose names have a hyphen, take away what they
    rest on. Ends with 3 where a way out has not decided, or another run was not starved to its end.
    """
    chosen = {name: _named(name, list(flp.EXPERIMENTS)) for name in experiments or flp.EXPERIMENTS}
    make: Callable[[], flp.Adversary] = partial(_load, adversary) if adversary else Bivalent
    rows, unmet = [], []
    with _working(as_json) as bar:
        for name, experiment in chosen.items():
            most = min(steps, CONTROL_STEPS) if "-" in name and not experiments else steps
            if experiment.way_out:
                numbers = bar.track(range(seed, seed + seeds), description=name)
                row = flp.tally(name, (flp.Run(experiment, each, make()).play(most) for each in numbers))
                met = row["decided"] == seeds
            else:
                stepped = partial(bar.advance, bar.add_task(name, total=most))
                row = flp.tally(name, [flp.Run(experiment, seed, make()).play(most, stepped)])
                met = row["steps_undecided"] == most and row["proved_bivalent"] in (None, most)
            rows.append(row)
            if not met:
                unmet.append(f"{name} {'has not always decided' if experiment.way_out else 'got away'}.")
    notes = [f"{name}: {experiment.summary}" for name, experiment in chosen.items()]
    notes += ["", "Delays are in steps. Of several seeds the longest run and delay are shown.", *unmet]
    if proved := next((row for row in rows if row["proved_bivalent"]), None):
        words = f"{proved['experiment']} --seed {seed} --step {proved['proved_bivalent']}"
        notes.append(f"See a proof: comity lab replay {words}")
    _report(rows, as_json, "\n".join(notes))
    raise typer.Exit(exits.UNDECIDED if unmet else exits.HELD)


@app.command()
def replay(
    experiment: Annotated[
        str, typer.Argument(help=f"One of {', '.join(PROVABLE)}.", autocompletion=among(*PROVABLE))
    ] = "deterministic",
    step: Annotated[int, typer.Option(min=1, help="After which step of `comity lab flp`.")] = 6,
    seed: Seed = 0,
    diagram: Diagram = None,
    as_json: AsJson = False,
) -> None:
    """Run the two continuations that show a step bivalent."""
    adversary, told, panels = Bivalent(), [], []
    with _working(as_json) as bar:
        run = flp.Run(_named(experiment, PROVABLE), seed, adversary)
        run.play(step, partial(bar.advance, bar.add_task(experiment, total=step)))
    if run.proved != step:
        fail("lab", f"only {run.proved} of {step} steps have two witnesses", exits.UNDECIDED)
    lines = [f"The inputs are {run.system.inputs}. After step {step:,} nobody has decided."]
    for opening, bit in (("Either", 0), ("Or", 1)):
        witness = adversary.witnesses[bit]
        decisions, panel = flp.replay(run, witness)
        told.append({"steps": list(map(str, witness)), "decisions": decisions})
        panels.append(panel)
        lines += [f"{opening}:", *(f"  {event}" for event in witness), f"  {panel.heading}."]
    _draw(diagram, f"One past (grey), two futures (blue): after step {step:,}", panels)
    whole = {"inputs": run.system.inputs, "schedule": list(map(str, run.schedule)), "witnesses": told}
    typer.echo(json.dumps(whole, indent=2) if as_json else "\n".join(lines))


@app.command("generals")
def two_generals(
    messengers: Annotated[int, typer.Option(min=1, max=16, help="Up to how many are sent.")] = 6,
    as_json: AsJson = False,
) -> None:
    """Try every rule by which two generals might attack."""
    note = "Safe: nobody attacks alone. Useful: both attack if all arrive, the second never without an order."
    _report([generals.try_all(most) for most in range(1, messengers + 1)], as_json, note)


@app.command()
def two_phase(seeds: Seeds = 200, seed: Seed = 0, as_json: AsJson = False) -> None:
    """Crash the coordinator of a two-phase commit."""
    rows, note = [], "Blocked: others waited for the keys until the coordinator was back."
    with _working(as_json) as bar:
        for kind in commitment.KINDS:
            numbers = bar.track(range(seed, seed + seeds), description=kind)
            told = commitment.summary(kind, commitment.run(kind, numbers))
            if told["torn"]:
                raise Refuted(f"{kind} is not atomic with the seeds {told['torn']}")
            rows.append({key: told[key] for key in ("protocol", "committed", "aborted", "blocked")})
            if told["blocked"]:
                words = f"--replication {kind} --seed {told['first_blocked']} --diagram blocked.svg"
                note += f"\nSee one: comity simulate {words}"
    _report(rows, as_json, note)


@app.command("clocks")
def three_clocks(
    events: Annotated[int, typer.Option(min=2, max=500, help="How many; the first 12 are drawn.")] = 100,
    seed: Seed = 0,
    diagram: Diagram = None,
    as_json: AsJson = False,
) -> None:
    """Hold wall, Lamport and vector clocks against causality."""
    talked = clocks.talk(seed, events)
    _draw(diagram, "What happened before what", [clocks.panel(talked[:12])])
    rows = [clocks.judge(talked, clock) for clock in ("wall", "lamport", "vector")]
    _report(rows, as_json, "A pair is causal where steps and messages lead from one event to the other.")


@app.command("split-brain")
def two_holders(
    seeds: Seeds = 1000, seed: Seed = 0, diagram: Diagram = None, as_json: AsJson = False
) -> None:
    """Pause the holder of a lease, without fencing and with it."""
    both = (False, True)
    _draw(diagram, "A worker outlives its lease", [split_brain.Play(seed, each).panel for each in both])
    rows = [split_brain.count(range(seed, seed + seeds), fencing) for fencing in both]
    _report(rows, as_json, "Lost: increments that were acknowledged and are not in the counter.")


@app.command()
def detectors(seed: Seed = 1, as_json: AsJson = False) -> None:
    """See that a failure detector is either late or wrong."""
    rows = [
        {"detector": row.detector, "knows_after_ms": round(row.first.median_ms)}
        | {f"wrong_if_{name}": round(wrong.deaths) for name, wrong in row.wrong.items()}
        for row in detection.measure([3], seed=seed)
    ]
    note = "Wrong: how often in an hour one of three nodes takes a living one for dead,\n"
    _report(rows, as_json, note + "if every tenth message is lost, if nodes pause, or if one is slow.")


@app.command("hashing")
def one_more_node(
    nodes: Annotated[int, typer.Option(min=1, max=100, help="How many there are before.")] = 9,
    as_json: AsJson = False,
) -> None:
    """Add a node, and count the keys that have to move."""
    rows = [hashing.grow(rule, nodes) for rule in hashing.RULES]
    _report(rows, as_json, f"The new node's fair share is {hashing.KEYS // (nodes + 1):,}.")


def _named(name: str, names: list[str]) -> flp.Experiment:
    if name not in names:
        raise typer.BadParameter(f"{name!r} is none of {', '.join(names)}")
    return flp.EXPERIMENTS[name]


def _load(file: Path) -> flp.Adversary:
    """The file is run anew for each seed, so that what it remembers is of one run."""

    def guarded(call: Callable[..., Any], argument: object) -> Any:
        try:
            with redirect_stdout(sys.stderr):
                return call(argument)
        except Exception as error:  # noqa: BLE001 - it is the file's mistake, not this command's
            own = [each for each in traceback.extract_tb(error.__traceback__) if each.filename == str(file)]
            line = f", line {own[-1].lineno}" if own else ""
            fail("lab", f"{file}{line}: {type(error).__name__}: {error}", exits.UNUSABLE)

    def checked(system: System) -> Event:
        pending, event = list(system.pending), guarded(choose, system)
        if event not in pending:
            fail("lab", f"{file}: choose returned {event!r}, which is not in system.pending", exits.UNUSABLE)
        return pending[pending.index(event)]

    choose = guarded(runpy.run_path, str(file)).get("choose")
    if not callable(choose):
        fail("lab", f"{file} has no function choose(system)", exits.UNUSABLE)
    return checked


@contextmanager
def _working(as_json: bool) -> Iterator[Progress]:
    console = Console(stderr=True)
    try:
        with Progress(console=console, transient=True, disable=as_json or not console.is_terminal) as bar:
            yield bar
    except Refuted as error:
        fail("lab", str(error), exits.BROKEN)


def _draw(file: Path | None, title: str, panels: Sequence[pictures.Panel]) -> None:
    if file is not None:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(pictures.draw(title, panels), encoding="utf-8")
        except OSError as error:
            fail("lab", f"cannot write {file}: {error.strerror}", exits.UNUSABLE)


def _report(rows: Sequence[Mapping[str, Any]], as_json: bool, note: str) -> None:
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
        return
    lines = [[key.replace("_", " ") for key in rows[0]], *(list(map(_cell, row.values())) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for name, *figures in lines:
        typer.echo("  ".join([name.ljust(widths[0]), *map(str.rjust, figures, widths[1:])]))
    typer.echo(f"\n{note}")


def _cell(value: str | int | None) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else value or "-"
