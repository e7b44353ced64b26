"""`comity explore`: model-check a protocol on a small configuration."""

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

from comity.chaos import exit_codes
from comity.cli.errors import fail
from comity.cli.options import AsJson, ProtocolOption, complete_from, diagram_suffix_check
from comity.cli.progress import pluralize
from comity.cli.value_options import duration_option, size_option
from comity.explorer import Bounds, Model, Result, Unexplorable, counterexample, search
from comity.explorer.cores import CoreModel
from comity.explorer.models import MODELS
from comity.explorer.spec import spec_of
from comity.keyspaces.catalogue import KeyspaceError
from comity.keyspaces.options import AnyProtocol, checked_options, chosen_level, find_protocol
from comity.ops.redis_connection import parse_options
from comity.protocols import load, plugins
from comity.replica import LINEARIZABLE
from comity.simulator.mutants import MUTANTS, Mutant, inserted
from comity.system.calls import resident_bytes

app = typer.Typer(add_completion=False)

EXIT_CODE_BY_VERDICT = {
    search.HELD: exit_codes.HELD,
    search.BROKEN: exit_codes.BROKEN,
    search.DEADLOCK: exit_codes.BROKEN,
    search.UNREACHABLE: exit_codes.BROKEN,
    search.UNDECIDED: exit_codes.UNDECIDED,
    search.NOTHING_TESTED: exit_codes.NOTHING_TESTED,
}
INTERRUPT = "Ctrl-C"
"""The value of `Result.cut_by` for a search that the user interrupted."""
LARGER_BOUNDS_HINT = (
    "A bug may need larger bounds: try --operations 3 --duplicates 1, or more --crashes or --timeouts."
)
LIMIT_CHECK_INTERVAL_S = 0.25
UNIT_BY_LIMIT = {"depth": "steps", "states": "states", "seconds": "s", "memory": "MiB"}
EVENTS_BY_BOUND = {
    "operations": "client operations",
    "crashes": "restarts",
    "timeouts": "timeouts",
    "duplicates": "duplicated messages",
}


class LimitExceeded(BaseException):
    """The search exceeded its time or memory limit, which the argument names. This is not an `Exception`,
    because that would be reported as a bug in the model.
    """


class Subject(NamedTuple):
    """The model that one search checks. `mutant` names the deliberate bug in it, if any."""

    name: str
    model: Model[Any]
    mutant: str = ""
    bug: Mutant | None = None
    """The deliberate bug to patch into a real protocol implementation. None for an abstract model, whose
    buggy variants are separate models.
    """


class SearchMonitor:
    """Displays search progress and enforces the time and memory limits."""

    def __init__(self, seconds: float, megabytes: int) -> None:
        self.seconds, self.megabytes = seconds, megabytes
        self.started_s = self.last_shown_s = time.monotonic()
        self.console = Console(stderr=True)
        self.status = self.console.status("")
        """The spinner that shows the progress on a terminal."""
        self.result = Result()
        """The search's result so far, which is reported if the search is interrupted."""

    def __call__(self, result: Result) -> str:
        """Record and display the search's progress. Return the name of the exceeded limit, or "" if there is
        none.
        """
        self.result, now, megabytes = result, time.monotonic(), resident_bytes() >> 20
        if now - self.last_shown_s > (0.2 if self.console.is_terminal else 10):
            self.last_shown_s = now
            show = self.status.update if self.console.is_terminal else self.console.print
            show(f"  depth {result.depth}, {result.states:,} states, {megabytes:,} MB")
        return self._exceeded_limit(now, megabytes)

    def _exceeded_limit(self, now: float, megabytes: int) -> str:
        return (
            "memory"
            if megabytes > self.megabytes
            else "seconds"
            if now - self.started_s > self.seconds
            else ""
        )

    @contextmanager
    def enforce_limits(self) -> Iterator[None]:
        """Enforce the time and memory limits with a CPU timer, so that they also interrupt a model step that
        never returns.

        After a limit is exceeded, the search has one more timer interval to stop by itself before
        `LimitExceeded` is raised.
        """
        limit = ""

        def check_limits(*_: object) -> None:
            nonlocal limit
            if limit:
                raise LimitExceeded(limit)
            limit = self._exceeded_limit(time.monotonic(), resident_bytes() >> 20)

        before = signal.signal(signal.SIGPROF, check_limits)
        signal.setitimer(signal.ITIMER_PROF, LIMIT_CHECK_INTERVAL_S, LIMIT_CHECK_INTERVAL_S)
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
            help=f"{', '.join(MODELS)}, or a Python file that sets MODEL (default: all built-in models).",
            autocompletion=complete_from(*MODELS),
        ),
    ] = "",
    protocol: Annotated[
        str, typer.Option(help="Check your own protocol: a file, directory or entry point.")
    ] = "",
    replication: Annotated[
        str, typer.Option(help="Check a built-in replication mode, such as raft or paxos.")
    ] = "",
    option: ProtocolOption = None,
    mutant: Annotated[str, typer.Option(help="Inject this known bug.")] = "",
    mutants: Annotated[
        bool, typer.Option("--mutants", help="Inject each known bug in turn; exit 0 if all are found.")
    ] = False,
    nodes: Annotated[int | None, typer.Option(min=1, max=9, help="Number of nodes.")] = None,
    operations: Annotated[
        int | None, typer.Option(min=0, max=8, help="Maximum operations per execution.")
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="Maximum concurrent operations.")] = None,
    crashes: Annotated[int | None, typer.Option(min=0, help="Maximum crashes per execution.")] = None,
    timeouts: Annotated[int | None, typer.Option(min=0, help="Maximum timeouts per execution.")] = None,
    duplicates: Annotated[int | None, typer.Option(min=0, help="Maximum duplicated messages.")] = None,
    depth: Annotated[int | None, typer.Option(min=0, help="Maximum steps per execution.")] = None,
    states: Annotated[int, typer.Option(min=1, help="Maximum states per search.")] = 10_000_000,
    seconds: Annotated[float, duration_option("Time limit per search.", least=0)] = 300,
    memory: Annotated[int, size_option("Memory limit of the process, in MiB.", "MiB", least=1)] = 2000,
    symmetry: Annotated[bool, typer.Option(help="Merge states that differ only in node IDs.")] = True,
    reduction: Annotated[bool, typer.Option(help="Skip equivalent orders (partial-order reduction).")] = True,
    diagram: Annotated[
        Path | None,
        typer.Option(
            help="Write the first counterexample to this SVG file.", callback=diagram_suffix_check(".svg")
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Model-check a protocol and print a shortest counterexample.

    Explores every order of messages, crashes and timeouts within the given bounds. Bounds that you omit
    come from the model.

    Exit codes: 0 no violation; 1 violation, deadlock or unreachable condition; 2 usage error; 3 a limit
    stopped the search; 4 a handler never ran, or no execution completed a read or decided a value.

    \b
    Example:
        comity explore abd --mutant no-write-back --diagram explore.svg
    """
    if sum(map(bool, (model, protocol, replication))) > 1:
        fail("explore", "pass only one of a model, --protocol and --replication", exit_codes.UNUSABLE)
    if option and not (protocol or replication):
        fail("explore", "--option requires --protocol or --replication", exit_codes.UNUSABLE)
    sizes = {"nodes": nodes, "operations": operations, "clients": clients}
    sizes |= {"crashes": crashes, "timeouts": timeouts, "duplicates": duplicates}
    given = {name: size for name, size in sizes.items() if size is not None}
    try:
        known = (
            _protocol_subjects(protocol, replication, parse_options(option), given)
            if protocol or replication
            else _abstract_model_subjects(model)
        )
    except (plugins.UnusableProtocol, KeyspaceError, Unexplorable, ValueError) as error:
        fail("explore", str(error), exit_codes.UNUSABLE)
    subjects = [each for each in known if (each.mutant if mutants and not mutant else each.mutant == mutant)]
    if not subjects:
        names = ", ".join(each.mutant for each in known if each.mutant) or "none"
        fail("explore", f"unknown mutant; available mutants: {names}", exit_codes.UNUSABLE)
    limits = {"depth": depth, "states": states, "seconds": seconds, "memory": memory}
    rows, codes, picture = [], [], ""
    for subject in subjects:
        bounds = subject.model.bounds._replace(**given).for_model(subject.model)
        title = subject.name + (subject.mutant and f" with the bug {subject.mutant}")
        if not as_json:
            typer.echo(f"{title}: {' '.join(f'--{name} {size}' for name, size in bounds._asdict().items())}")
        gc.collect()
        watch = SearchMonitor(seconds, memory)
        try:
            with inserted(subject.bug), watch.status, watch.enforce_limits():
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
            fail("explore", f"{title}: {error}", exit_codes.UNUSABLE)
        except SystemExit:
            fail(
                "explore", f"{title}: the model called exit; raise an exception instead", exit_codes.UNUSABLE
            )
        except LimitExceeded as limit:
            result, watch.result.cut_by = watch.result, str(limit)
        except KeyboardInterrupt:
            result, watch.result.cut_by = watch.result, INTERRUPT
        took = round(time.monotonic() - watch.started_s, 1)
        about = {"model": subject.name, "mutant": subject.mutant, "bounds": bounds._asdict(), "seconds": took}
        assumptions = _assumptions(subject.model, bounds)
        rows.append(about | {"limits": limits, "assumptions": assumptions} | asdict(result))
        if not as_json:
            typer.echo("".join(f"  {line}\n" for line in assumptions + _format_result(result, took, limits)))
        if result.violation and not picture:
            picture = counterexample.draw(title, bounds.nodes, result.counterexample, result.violation)
        if result.cut_by == INTERRUPT:
            codes.append(exit_codes.INTERRUPTED)
            break
        codes.append(_exit_code(result, expects_bug=mutants))
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
    elif mutants:
        typer.echo(f"{codes.count(exit_codes.HELD)} of {len(subjects)} mutants were found.")
        if exit_codes.BROKEN in codes:
            typer.echo(LARGER_BOUNDS_HINT)
    if diagram:
        _write_diagram(diagram, picture)
    raise typer.Exit(exit_codes.worst(codes))


def _abstract_model_subjects(name: str) -> list[Subject]:
    """Return a built-in model (all of them for an empty name) or the model in a file, with its buggy
    variants.
    """
    if not name:
        return [subject for each in MODELS for subject in _abstract_model_subjects(each)]
    if name not in MODELS and not plugins.is_path(name):
        raise Unexplorable(
            f"unknown model {name!r}: choose from {', '.join(MODELS)}. For a file, pass ./{name}.py; for "
            "a built-in replication mode, pass --replication NAME"
        )
    with plugins.blamed(name):
        module = MODELS.get(name) or plugins.from_path(Path(name).resolve())
    model, mutants = getattr(module, "MODEL", None), getattr(module, "MUTANTS", {})
    if not isinstance(model, Model):
        raise Unexplorable(
            f"{name} must set MODEL to an instance of comity.explorer.Model; a core needs --protocol"
        )
    if not isinstance(mutants, dict) or not all(isinstance(each, Model) for each in mutants.values()):
        raise Unexplorable(f"{name}: MUTANTS must be a dictionary from names to instances of Model")
    return [Subject(name, each, mutant) for mutant, each in {"": model, **mutants}.items()]


def _protocol_subjects(
    source: str, name: str, words: Mapping[str, str], sizes: Mapping[str, int]
) -> list[Subject]:
    """Return a model that runs a real protocol implementation, and one more for each of its
    deliberate bugs.
    """
    protocol: AnyProtocol
    if source:
        found = plugins.read(source)
        protocol, bugs = found.protocol, found.declared("MUTANTS", Mutant, "mutants")
    else:
        protocol, bugs = find_protocol(load(), name), tuple(each for each in MUTANTS if each.protocol == name)
    options = checked_options(protocol, words)
    model = CoreModel(
        protocol, msgspec.convert(options, protocol.options), slow_disks=bool(sizes.get("crashes"))
    )
    chosen_level(protocol, options, sizes.get("nodes", model.bounds.nodes), LINEARIZABLE)
    return [Subject(protocol.name, model), *(Subject(protocol.name, model, bug.name, bug) for bug in bugs)]


def _exit_code(result: Result, expects_bug: bool) -> int:
    """Return the exit code of one search. If a bug is expected, success means that it was found."""
    code = EXIT_CODE_BY_VERDICT[result.verdict]
    inverted = {exit_codes.HELD: exit_codes.BROKEN, exit_codes.BROKEN: exit_codes.HELD}
    return inverted.get(code, code) if expects_bug else code


def _assumptions(model: Model[Any], bounds: Bounds) -> list[str]:
    """Return sentences that say what a search leaves out, and which options change that."""
    omitted = [
        f"{events} (--{name} 0)" for name, events in EVENTS_BY_BOUND.items() if not getattr(bounds, name)
    ]
    if bounds.clients == 1 and bounds.operations > 1:
        omitted.append("concurrent operations (--clients 1)")
    lines = [f"Not explored: {', '.join(omitted)}."] if omitted else []
    spec = spec_of(model)
    if spec.deadlock_free:
        lines.append("Deadlock is checked in the executions that lose no message.")
    if spec.ordered_links:
        lines.append("Links keep order: only a crash of either end leaves a gap.")
    if isinstance(model, CoreModel):
        if options := msgspec.structs.asdict(model.options):
            values = ", ".join(f"{name}={value}" for name, value in options.items())
            lines.append(f"Protocol options (--option): {values}.")
        lines.append("Fixed: one key, one random seed, no membership or view changes, no snapshots.")
    return lines


def _format_result(result: Result, seconds: float, limits: Mapping[str, float | None]) -> list[str]:
    alike = f"up to {result.symmetries}-fold symmetry" if result.symmetries > 1 else "no symmetry"
    lines = [
        f"{pluralize(result.states, 'state')} ({alike}), {pluralize(result.steps, 'step')} taken, "
        f"{result.commuted:,} skipped, {seconds} s"
    ]
    lines += _format_coverage(result)
    for number, line in enumerate(result.counterexample, 1):
        lines += [f"{number:4}  {line.words}", *(f"        -> {fact}" for fact in line.facts)]
    limit = INTERRUPT if result.cut_by == INTERRUPT else f"--{result.cut_by}"
    at = (
        f" at {limits[result.cut_by]:,.12g} {UNIT_BY_LIMIT[result.cut_by]}" if result.cut_by in limits else ""
    )
    depth, length = pluralize(result.depth, "step"), pluralize(len(result.counterexample), "step")
    verdicts = {
        search.HELD: f"HELD in every execution within these bounds: no new state after {depth}.",
        search.BROKEN: f"BROKEN in {length} (shortest counterexample): {result.violation}",
        search.DEADLOCK: f"DEADLOCK in {length} (shortest counterexample): {result.violation}",
        search.UNREACHABLE: f"UNREACHABLE within these bounds: {'; '.join(result.unreached)}",
        search.UNDECIDED: f"UNDECIDED: {limit} stopped the search{at}. "
        f"No execution of up to {depth} violates a property; a longer one may.",
        search.NOTHING_TESTED: f"NOTHING TESTED: {result.untested}.",
    }
    return [*lines, verdicts[result.verdict]]


def _format_coverage(result: Result) -> list[str]:
    """Return sentences that say what happened in a search, and what did not."""
    lines = [f"Reached in {pluralize(steps, 'step')}: {name}" for name, steps in result.reached.items()]
    if result.verdict == search.BROKEN:
        return lines
    until = " before the search stopped" if result.verdict in (search.UNDECIDED, search.DEADLOCK) else ""
    if result.verdict != search.UNREACHABLE:
        lines += [f"Not reached{until}: {name}" for name in result.unreached]
    return lines + [
        f"Message {kind!r} never changed a state nor caused a send{until}." for kind in result.ignored_kinds
    ]


def _write_diagram(file: Path, picture: str) -> None:
    if not picture:
        typer.echo(f"{file} was not written: there is no counterexample to draw.", err=True)
        return
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(picture, encoding="utf-8")
    except OSError as error:
        fail("explore", f"cannot write {file}: {error.strerror}", exit_codes.UNUSABLE)
