"""`comity explore`: every run of a small world."""

from __future__ import annotations

import gc
import json
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
import typer
from rich.console import Console

from comity.console import exits
from comity.console.options import AsJson, ProtocolOption, among, ending_in
from comity.console.port import fail, words_of
from comity.console.progress import many
from comity.explorer import Model, Result, Unexplorable, search, story
from comity.explorer.cores import Cores
from comity.explorer.models import MODELS
from comity.keyspaces.choices import AnyProtocol, checked_options, chosen_level, find_protocol
from comity.keyspaces.definition import KeyspaceError
from comity.observe.process import resident_bytes
from comity.protocols import load, outside
from comity.replica import LINEARIZABLE
from comity.simulator.mutants import MUTANTS, Mutant, inserted

app = typer.Typer(add_completion=False)

CODES = {
    search.HELD: exits.HELD,
    search.BROKEN: exits.BROKEN,
    search.UNDECIDED: exits.UNDECIDED,
    search.NOTHING_TESTED: exits.NOTHING_TESTED,
}
INTERRUPT = "Ctrl-C"
LARGER = "A bug may need a larger world: try --operations 3 --duplicates 1, or more --crashes or --timeouts."
GUARD_SECONDS = 0.25


class Overrun(BaseException):
    """Names the limit that is used up. No `Exception`, which would count as a flaw of the model."""


class Subject(NamedTuple):
    """What one search is about."""

    name: str
    model: Model[Any]
    mutant: str = ""
    bug: Mutant | None = None
    """Of a core; the mutant of a model is a model."""


class Watcher:
    """Shows how far a search is, and ends it when time or memory is used up."""

    def __init__(self, seconds: float, megabytes: int) -> None:
        self.seconds, self.megabytes = seconds, megabytes
        self.began = self.shown = time.monotonic()
        self.console = Console(stderr=True)
        self.status = self.console.status("")
        self.result = Result()

    def __call__(self, result: Result) -> str:
        self.result, now, megabytes = result, time.monotonic(), resident_bytes() >> 20
        if now - self.shown > (0.2 if self.console.is_terminal else 10):
            self.shown = now
            show = self.status.update if self.console.is_terminal else self.console.print
            show(f"  depth {result.depth}, {result.states:,} states, {megabytes:,} MB")
        return self._used_up(now, megabytes)

    def _used_up(self, now: float, megabytes: int) -> str:
        return (
            "memory" if megabytes > self.megabytes else "seconds" if now - self.began > self.seconds else ""
        )

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Raise `Overrun` within a step that does not end. The search has one period to stop by itself."""
        limit = ""

        def look(*_: object) -> None:
            nonlocal limit
            if limit:
                raise Overrun(limit)
            limit = self._used_up(time.monotonic(), resident_bytes() >> 20)

        before = signal.signal(signal.SIGPROF, look)
        signal.setitimer(signal.ITIMER_PROF, GUARD_SECONDS, GUARD_SECONDS)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.signal(signal.SIGPROF, before)


@app.command()
def explore(
    model: Annotated[
        str,
        typer.Argument(
            help=f"One of {', '.join(MODELS)}, or a Python file with a MODEL; by default all of these.",
            autocompletion=among(*MODELS),
        ),
    ] = "",
    protocol: Annotated[str, typer.Option(help="A core of your own: a file, folder or entry point.")] = "",
    replication: Annotated[str, typer.Option(help="One of comity's cores, such as raft or paxos.")] = "",
    option: ProtocolOption = None,
    mutant: Annotated[str, typer.Option(help="Plant this bug.")] = "",
    mutants: Annotated[
        bool, typer.Option("--mutants", help="Plant each bug in turn; 0 if all are found.")
    ] = False,
    nodes: Annotated[int | None, typer.Option(min=1, max=9, help="How many nodes.")] = None,
    operations: Annotated[
        int | None, typer.Option(min=0, max=8, help="Operations in a run, at most.")
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="Operations that wait at one time.")] = None,
    crashes: Annotated[int | None, typer.Option(min=0, help="Crashes in a run, at most.")] = None,
    timeouts: Annotated[int | None, typer.Option(min=0, help="Time-outs in a run, at most.")] = None,
    duplicates: Annotated[int | None, typer.Option(min=0, help="Messages that come twice, at most.")] = None,
    depth: Annotated[int | None, typer.Option(min=0, help="Steps in a run, at most.")] = None,
    states: Annotated[int, typer.Option(min=1, help="End a search at so many states.")] = 10_000_000,
    seconds: Annotated[float, typer.Option(min=0, help="End a search after so long.")] = 300,
    memory: Annotated[int, typer.Option(min=1, help="End a search when the process has so many MB.")] = 2000,
    symmetry: Annotated[bool, typer.Option(help="Let nodes swap names where that changes nothing.")] = True,
    reduction: Annotated[bool, typer.Option(help="Leave out orders that can show nothing new.")] = True,
    diagram: Annotated[
        Path | None,
        typer.Option(help="Draw the first counterexample into this SVG.", callback=ending_in(".svg")),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Try all orders of messages, crashes and time-outs; show a shortest counterexample.

    Sizes that are not given are the model's own. Ends with 0 where no run breaks a promise, 1 where one does,
    3 where a limit cut the search, and 4 where no run had anything to judge.
    """
    if sum(map(bool, (model, protocol, replication))) > 1:
        fail("explore", "give only one of a model, --protocol and --replication", exits.UNUSABLE)
    if option and not (protocol or replication):
        fail("explore", "--option is for a core: give --protocol or --replication", exits.UNUSABLE)
    sizes = {"nodes": nodes, "operations": operations, "clients": clients}
    sizes |= {"crashes": crashes, "timeouts": timeouts, "duplicates": duplicates}
    given = {name: size for name, size in sizes.items() if size is not None}
    try:
        known = (
            _cores(protocol, replication, words_of(option), given)
            if protocol or replication
            else _models(model)
        )
    except (outside.UnusableProtocol, KeyspaceError, Unexplorable, ValueError) as error:
        fail("explore", str(error), exits.UNUSABLE)
    subjects = [each for each in known if (each.mutant if mutants and not mutant else each.mutant == mutant)]
    if not subjects:
        names = ", ".join(each.mutant for each in known if each.mutant) or "none"
        fail("explore", f"there is no such mutant; there are: {names}", exits.UNUSABLE)
    rows, codes, picture = [], [], ""
    for subject in subjects:
        bounds = subject.model.bounds._replace(**given)
        title = subject.name + (subject.mutant and f" with the bug {subject.mutant}")
        if not as_json:
            typer.echo(f"{title}: {', '.join(f'{name} {size}' for name, size in bounds._asdict().items())}")
        gc.collect()
        watch = Watcher(seconds, memory)
        try:
            with inserted(subject.bug), watch.status, watch.guarding():
                result = search.explore(
                    subject.model,
                    bounds,
                    depth=depth,
                    states=states,
                    symmetry=symmetry,
                    reduction=reduction,
                    watch=watch,
                )
        except Unexplorable as error:
            fail("explore", f"{title}: {error}", exits.UNUSABLE)
        except SystemExit:
            fail("explore", f"{title}: it calls exit; raise an exception instead", exits.UNUSABLE)
        except Overrun as limit:
            result, watch.result.cut_by = watch.result, str(limit)
        except KeyboardInterrupt:
            result, watch.result.cut_by = watch.result, INTERRUPT
        took = round(time.monotonic() - watch.began, 1)
        about = {"model": subject.name, "mutant": subject.mutant, "bounds": bounds._asdict(), "seconds": took}
        rows.append(about | asdict(result))
        if not as_json:
            typer.echo("".join(f"  {line}\n" for line in _told(result, took)))
        if result.violation and not picture:
            picture = story.draw(title, bounds.nodes, result.counterexample, result.violation)
        if result.cut_by == INTERRUPT:
            codes.append(exits.INTERRUPTED)
            break
        code = CODES[result.verdict]
        codes.append(
            {exits.HELD: exits.BROKEN, exits.BROKEN: exits.HELD}.get(code, code) if mutants else code
        )
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
    elif mutants:
        typer.echo(f"{codes.count(exits.HELD)} of {len(subjects)} mutants were found.")
        if exits.BROKEN in codes:
            typer.echo(LARGER)
    if diagram:
        _write(diagram, picture)
    raise typer.Exit(exits.worst(codes))


def _models(name: str) -> list[Subject]:
    if not name:
        return [subject for each in MODELS for subject in _models(each)]
    if name not in MODELS and not outside.is_path(name):
        raise Unexplorable(
            f"there is no model {name!r}; there are: {', '.join(MODELS)}. A file is ./{name}.py, and one of "
            "comity's cores --replication NAME"
        )
    with outside.blamed(name):
        module = MODELS.get(name) or outside.from_path(Path(name).resolve())
    model, mutants = getattr(module, "MODEL", None), getattr(module, "MUTANTS", {})
    if not isinstance(model, Model):
        raise Unexplorable(
            f"{name} must set MODEL to an instance of comity.explorer.Model; a core needs --protocol"
        )
    if not isinstance(mutants, dict) or not all(isinstance(each, Model) for each in mutants.values()):
        raise Unexplorable(f"{name}: MUTANTS must be a dictionary from names to instances of Model")
    return [Subject(name, each, mutant) for mutant, each in {"": model, **mutants}.items()]


def _cores(source: str, name: str, words: Mapping[str, str], sizes: Mapping[str, int]) -> list[Subject]:
    protocol: AnyProtocol
    if source:
        found = outside.read(source)
        protocol, bugs = found.protocol, found.declared("MUTANTS", Mutant, "mutants")
    else:
        protocol, bugs = find_protocol(load(), name), tuple(each for each in MUTANTS if each.protocol == name)
    options = checked_options(protocol, words)
    model = Cores(protocol, msgspec.convert(options, protocol.options), slow_disks=bool(sizes.get("crashes")))
    chosen_level(protocol, options, sizes.get("nodes", model.bounds.nodes), LINEARIZABLE)
    return [Subject(protocol.name, model), *(Subject(protocol.name, model, bug.name, bug) for bug in bugs)]


def _told(result: Result, seconds: float) -> list[str]:
    alike = f"each for up to {result.symmetries}" if result.symmetries > 1 else "no symmetry"
    lines = [
        f"{many(result.states, 'state')} ({alike}), {many(result.steps, 'step')} taken, "
        f"{result.commuted:,} spared, {seconds} s"
    ]
    for number, line in enumerate(result.counterexample, 1):
        lines += [f"{number:4}  {line.words}", *(f"        -> {fact}" for fact in line.facts)]
    limit = INTERRUPT if result.cut_by == INTERRUPT else f"--{result.cut_by}"
    depth, length = many(result.depth, "step"), many(len(result.counterexample), "step")
    verdicts = {
        search.HELD: f"HELD in every run of this world: nothing new comes after {depth}.",
        search.BROKEN: f"BROKEN in {length}, and in no fewer: {result.violation}",
        search.UNDECIDED: f"UNDECIDED: {limit} cut the search. "
        f"No run of up to {depth} breaks a promise; a longer one may.",
        search.NOTHING_TESTED: "NOTHING TESTED: no run answers or decides anything. "
        "Try more --operations or --timeouts.",
    }
    return [*lines, verdicts[result.verdict]]


def _write(file: Path, picture: str) -> None:
    if not picture:
        typer.echo(f"{file} was not written: there is no counterexample to draw.", err=True)
        return
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(picture, encoding="utf-8")
    except OSError as error:
        fail("explore", f"cannot write {file}: {error.strerror}", exits.UNUSABLE)
