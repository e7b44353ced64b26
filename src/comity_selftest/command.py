"""`python -m comity_selftest`: `comity simulate` with the self-tests, and an option for each workload."""

import inspect
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import typer
from msgspec.structs import replace

from comity.cli.main import errors_as_exit_codes
from comity.cli.simulate import simulate
from comity.cli.simulate_conflicts import NO_CAMPAIGN, Conflicts, either
from comity.cli.simulate_edition import Edition
from comity.simulator.campaign import Plan
from comity.simulator.workload_table import GENERATED, Workload, options_among
from comity_selftest import PROGRAM, SUITE
from comity_selftest.table import WORKLOADS

_CHANGE_FEED = typer.Option(
    "--change-feed", help="Like --generated, but also check the events of change feeds."
)
_SEARCH = typer.Option("--search", help="Like --generated, but also check searches against full scans.")


@dataclass(frozen=True)
class _SelfTests(Edition):
    asked: Mapping[str, bool | None]
    """Each workload's option: True to run only it, False to leave it out, or None."""
    feeds: bool
    searches: bool

    program = PROGRAM
    extension = SUITE

    def given(self) -> dict[str, object]:
        return {
            **{f"--{name}": value for name, value in self.asked.items()},
            "--no-generated": self.asked[GENERATED] is False,
            "--change-feed": self.feeds,
            "--search": self.searches,
        }

    def conflicts(self) -> Conflicts:
        rows = {f"--{name}": WORKLOADS[name] for name in self.asked if name != GENERATED}
        others = tuple(rows)
        return {
            ("--change-feed", "--search"): ("--mixed", "--mutant", "--no-generated", *others),
            **{(each,): ("--generated", *others[:place]) for place, each in enumerate(others)},
            tuple(each for each in others if not rows[each].can_upgrade): ("--mixed",),
            tuple(each for each in others if not rows[each].has_history): ("--history",),
            (*others, "--change-feed", "--search", "--generated"): ("--all", *NO_CAMPAIGN),
        }

    def with_workloads(self, plan: Plan) -> Plan:
        asked = {**self.asked, GENERATED: self.feeds or self.searches or self.asked[GENERATED]}
        is_narrowed = asked[GENERATED] is not None or plan.mixed
        candidates = [GENERATED] if is_narrowed else asked
        return replace(
            plan,
            only=next((name for name, value in asked.items() if value), ""),
            also=tuple(name for name in candidates if asked[name] is None),
            feeds=self.feeds,
            searches=self.searches,
        )

    def objection_to(self, plan: Plan) -> str:
        if not plan.only or plan.can_generate:
            return ""
        suits_all = plan.only == GENERATED and not (self.feeds or self.searches)
        modes = "a built-in mode" if suits_all else either(WORKLOADS[plan.only].protocols)
        return (
            f"--{plan.only} requires {modes}, and cannot be combined with --mutant, --byzantine, "
            "--topology or --schedule"
        )

    def arguments(self) -> list[str]:
        words = [
            f"--{name}" if value else f"--no-{name}"
            for name, value in self.asked.items()
            if value is not None
        ]
        if self.feeds:
            words.append("--change-feed")
        if self.searches:
            words.append("--search")
        return words


def _self_test(
    context: typer.Context,
    change_feed: Annotated[bool, _CHANGE_FEED] = False,
    search: Annotated[bool, _SEARCH] = False,
    **given: Any,
) -> None:
    """Run `comity simulate` with the workloads, checks and mutants that test comity itself."""
    asked = {name: given.pop(name) for name in options_among(WORKLOADS)}
    context.obj = _SelfTests(asked, change_feed, search)
    simulate(context, **given)


def _workload_parameter(workload: Workload) -> inspect.Parameter:
    *others, last = workload.protocols
    modes = f"{', '.join(others)} and {last}" if others else last
    seeds = "each seed" if workload.every_seeds == 1 else f"one in {workload.every_seeds} seeds"
    text = f"Run only the {workload.title}, or leave it out (default: {seeds} of {modes} runs it)."
    option = typer.Option(f"--{workload.name}/--no-{workload.name}", help=text, show_default=False)
    return inspect.Parameter(
        workload.name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[bool | None, option]
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command, and exit as `comity simulate` does."""
    own = inspect.signature(_self_test).parameters
    # Typer reads the options from the signature, where those of `simulate` and the workloads replace `given`.
    _self_test.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [
            *inspect.signature(simulate).parameters.values(),
            own["change_feed"],
            own["search"],
            *map(_workload_parameter, options_among(WORKLOADS).values()),
        ]
    )
    application = typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)
    application.command(context_settings={"help_option_names": ["-h", "--help"]})(_self_test)
    words = list(sys.argv[1:] if arguments is None else arguments)
    with errors_as_exit_codes(PROGRAM):
        code = application(words, prog_name=PROGRAM, standalone_mode=False)
    raise SystemExit(code or 0)
