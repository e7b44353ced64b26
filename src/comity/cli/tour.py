"""`comity tour`: explain each step, wait for Enter, run the command and check its reply."""

import importlib
import json
import os
import signal
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.control import Control
from rich.segment import ControlType

from comity.chaos import exit_codes
from comity.cli.errors import fail
from comity.cli.options import AsJson, complete_from
from comity.learn.tour.playground import Playground
from comity.learn.tour.steps import LESSONS, Step
from comity.ops.processes import ProcessFailed

WIDTH = 88
CONVERGE_TIMEOUT_S = 60.0
LESSON_NUMBERS = {name: number for number, name in enumerate(LESSONS, 1)}
HELP = """\
  Enter            run the next command of the tour
  GET city         any Redis command; @2 GET city asks node 2
  comity status    any comity command, run against this cluster
  kill 2, start    kill a node (or: kill leader); restart killed nodes
  cut 2, heal      partition a node from the others; heal the network
  skip, help, quit skip this step; show this help; exit (or Ctrl-C)"""


def tour(
    stops: Annotated[
        list[str] | None,
        typer.Argument(
            help="Steps to run, by name or number (default: all).", autocompletion=complete_from(*LESSONS)
        ),
    ] = None,
    listing: Annotated[
        bool, typer.Option("--list", help="List the steps without starting a cluster.")
    ] = False,
    unattended: Annotated[
        bool, typer.Option("--unattended", help="Run without waiting for Enter (implied by --json).")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Take a 15-minute interactive tour of distributed-systems concepts on a three-node cluster.

    The tour starts a temporary cluster and removes it on exit. Press Enter to continue, or type your own
    commands. Exit status: 1 a reply was unexpected although you typed no command; 4 no command was run; 70 a
    node did not start.

    \b
    Example:
      comity tour
      comity tour cap raft --unattended
    """
    wanted = {_lesson_name(word) for word in stops or LESSONS}
    names = [name for name in LESSONS if name in wanted]
    if listing:
        rows = [
            {"number": LESSON_NUMBERS[name], "name": name, "title": LESSONS[name].title} for name in names
        ]
        lines = "\n".join("{number:2}  {name:13} {title}".format(**row) for row in rows)
        typer.echo(json.dumps(rows, indent=2) if as_json else lines)
        return
    for variable in [name for name in os.environ if name.startswith("COMITY_")]:
        del os.environ[variable]  # These settings are for another cluster.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else _exit_on_signal)
    console = Console(stderr=as_json, highlight=False, markup=False, emoji=False)
    try:
        with TemporaryDirectory(prefix="comity-tour-") as place, closing(Playground(Path(place))) as cluster:
            guide = TourSession(cluster, console, attended=not (unattended or as_json))
            guide.run(names)
    except (ProcessFailed, TimeoutError) as error:
        fail("tour", f"{error}; run `comity doctor` to check this machine", exit_codes.CRASHED)
    except KeyboardInterrupt:
        console.print()
        fail("tour", "interrupted; the nodes are stopped and their data removed", exit_codes.INTERRUPTED)
    guide.print_summary()
    if as_json:
        typer.echo(json.dumps(guide.steps, indent=2))
    raise typer.Exit(guide.exit_status)


def _lesson_name(word: str) -> str:
    for name, number in LESSON_NUMBERS.items():
        if word in (name, str(number)):
            return name
    raise typer.BadParameter(
        f"unknown step {word!r}; pass 1 to {len(LESSONS)}, or one of {', '.join(LESSONS)}"
    )


def _exit_on_signal(number: int, frame: object) -> None:
    raise SystemExit(128 + number)


class TourSession:
    """One run of the tour. If `attended`, it waits for Enter before each command."""

    def __init__(self, playground: Playground, console: Console, *, attended: bool) -> None:
        self.playground, self.console, self.attended = playground, console, attended
        self.steps: list[dict[str, Any]] = []
        """The scripted commands that were run, with their replies."""
        self.user_intervened = False
        """Whether the user has typed a command, after which replies may legitimately differ from
        the script.
        """
        self.failed = False
        """Whether a reply was unexpected although the user had typed no command."""
        self.remaining_lessons: list[str] = []
        """The names of the lessons that are not finished."""
        self.at_terminal = attended and console.is_terminal and sys.stdin.isatty()

    @property
    def exit_status(self) -> int:
        """The exit code of the tour (see `comity.chaos.exit_codes`)."""
        return (
            exit_codes.BROKEN if self.failed else exit_codes.HELD if self.steps else exit_codes.NOTHING_TESTED
        )

    def run(self, names: list[str]) -> None:
        """Run the named lessons in order, until they are done or the user quits."""
        if self.at_terminal:
            with suppress(ImportError):
                importlib.import_module("readline")  # Gives `input` line editing and history.
        self._print("Welcome. The tour is starting a temporary three-node cluster on this machine.", "bold")
        self.playground.reset()
        first = self.playground.endpoints[1]
        self._print(f"Dashboard: http://{first.admin_address}")
        self._print(f"Connect: comity cli --url {first.host}:{first.redis_port}")
        if self.attended:
            self._print(HELP)
        self.remaining_lessons = list(names)
        with suppress(EOFError):
            while self.remaining_lessons:
                self._run_lesson(self.remaining_lessons[0])
                del self.remaining_lessons[0]
                if not self.remaining_lessons:
                    self._prompt("end the tour and remove the cluster")

    def print_summary(self) -> None:
        """Print the summary and suggest what to do next."""
        agreed = sum(step["as_told"] for step in self.steps)
        self._print(
            f"{agreed} of {len(self.steps)} replies were as expected. The cluster was removed.", "bold"
        )
        if self.remaining_lessons:
            self._print(
                "To continue: comity tour "
                + " ".join(str(LESSON_NUMBERS[name]) for name in self.remaining_lessons)
            )
            if not sys.stdin.isatty():
                self._print("Pass --unattended to run without waiting for input.")
        else:
            self._print("Next: comity up, or comity manual learning/distributed-systems-concepts")

    def _run_lesson(self, name: str) -> None:
        stop = LESSONS[name]
        self.playground.reset()
        heading = f"── {LESSON_NUMBERS[name]} of {len(LESSONS)}: {stop.title} "
        self._print(heading.ljust(min(WIDTH, self.console.width), "─"), "bold magenta")
        for part in stop.parts:
            if isinstance(part, str):
                self._print(part)
            elif self._prompt(part.line):
                self._run_step(name, part)
            else:
                return
        self._print(f"More: comity manual {stop.page.removesuffix('.md')}", "dim")
        if self.remaining_lessons[1:]:
            self._prompt("continue to the next step")

    def _prompt(self, coming: str) -> bool:
        """Run the user's commands until an empty line. Return False for "skip", and raise `EOFError` for
        "quit".
        """
        while self.attended:
            offer = f"Enter: {coming}"
            self.console.print(f"\n{offer}", style="cyan", soft_wrap=True)
            match self._read_line().strip():
                case "":
                    if self.at_terminal:  # Erase the prompt, so that the command replaces it.
                        erase = Control((ControlType.CURSOR_UP, 1), (ControlType.ERASE_IN_LINE, 2))
                        self.console.control(*[erase] * (3 + (len(offer) - 1) // self.console.width))
                    break
                case "skip":
                    return False
                case "quit" | "exit" | "q":
                    raise EOFError
                case "help" | "?":
                    self._print(HELP)
                case line:
                    self.user_intervened = True
                    # Ctrl-C interrupts `comity top` or BLPOP, not the tour.
                    with suppress(KeyboardInterrupt):
                        self._print_reply(self.playground.run(line, captured=False))
        return True

    def _read_line(self) -> str:
        """Prompt for a line. Raise `EOFError` at the end of the input."""
        if self.at_terminal:
            return input("> ")
        # `input` would discard the exception of a signal that arrives while it flushes the prompt.
        sys.stdout.write("> ")
        sys.stdout.flush()
        # A signal that arrives just before the read, or at another thread, waits for the next interruption.
        previous = signal.signal(signal.SIGALRM, lambda *_: None)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.5, 0.5)
            line = sys.stdin.readline()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
        if not line:
            raise EOFError
        return line

    def _run_step(self, name: str, step: Step) -> None:
        self.console.print(f"\n> {step.line}", style="bold", soft_wrap=True)
        began_s, answer = time.monotonic(), self.playground.run(step.line)
        self._print_reply(answer)
        if step.eventually and not step.matches(answer):
            self.console.print("Not converged yet. Retrying ...", style="dim")
            while not step.matches(answer) and time.monotonic() < began_s + CONVERGE_TIMEOUT_S:
                time.sleep(0.2)
                answer = self.playground.run(step.line)
            self._print_reply(answer)
        self.steps.append(
            {"stop": name, "line": step.line, "answer": answer, "as_told": step.matches(answer)}
        )
        if step.matches(answer):
            return
        if self.user_intervened:
            self._print(
                "The tour expected a different reply, possibly because of your own commands.", "yellow"
            )
        else:
            self.failed = True
            self._print(f"Unexpected reply. It should match: {step.expected}", "red")

    def _print(self, text: str, style: str = "") -> None:
        self.console.print(f"\n{text}", style=style, width=WIDTH)

    def _print_reply(self, answer: str) -> None:
        if answer:
            self.console.print(
                answer, style="yellow" if answer.startswith("(error)") else "green", soft_wrap=True
            )
