"""Generate the command reference in docs/reference/cli.md from the Typer application.

    python tools/docs/cli_reference.py            # write the page
    python tools/docs/cli_reference.py --check    # exit with 1 if the page is out of date

Only the text below the marker is generated.
"""

from __future__ import annotations

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import fields
from typer.main import get_command

from comity.cli.main import COMMANDS, SECTIONS, application
from comity.server.config import ALIASES, ServerConfig

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "cli.md"
MARKER = "<!-- make docs: everything below is made from the command line -->\n"
GUIDES = {
    "probe": "operating/monitoring.md#consistency-probe",
    "check": "verifying/history-checker.md",
    "simulate": "verifying/simulator.md",
    "measure": "verifying/measurements.md",
    "chaos": "verifying/chaos-testing.md",
    "explore": "verifying/model-checker.md",
    "workbench": "verifying/workbench.md",
    "tour": "learning/tour.md",
    "demo": "verifying/chaos-testing.md#demo",
    "lab": "learning/laboratory.md",
    "new": "course/README.md",
    "grade": "course/grading.md",
}
"""The commands that have a page of their own. The reference only links to it."""
SETTINGS = {field.name.replace("_", "-") for field in fields(ServerConfig)} | {
    name.replace("_", "-") for name in ALIASES
}
"""The flags of `comity serve` that configuration.md describes as settings."""

Row = tuple[str, str]
"""The names of an option and its description."""


def written() -> str:
    """Return the up-to-date text of the page."""
    by_hand = PAGE.read_text().partition(MARKER)[0]
    root: Any = get_command(application(COMMANDS))
    described: dict[Row, str] = {}
    lines = []
    for heading, section in SECTIONS.items():
        lines += [f"## {heading}", ""]
        if linked := [name for name in section if name in GUIDES]:
            rows = [(f"[`comity {name}`](../{GUIDES[name]})", section[name][1]) for name in linked]
            lines += _table("Command", rows)
        for name, command in _commands(section, root).items():
            lines += _command(name, command, described)
    return by_hand + MARKER + "\n".join(["", *lines]).rstrip() + "\n"


def _commands(section: Mapping[str, object], root: Any) -> dict[str, Any]:
    """Return the commands and subcommands of a section of `comity --help` that the page describes."""
    commands = {}
    for name in section:
        if name not in GUIDES:
            inner = getattr(root.commands[name], "commands", {})
            found = {f"{name} {part}": each for part, each in inner.items() if not each.hidden}
            commands |= found or {name: root.commands[name]}
    return commands


def _command(name: str, command: Any, described: dict[Row, str]) -> Iterator[str]:
    """Yield the heading, description, examples and options of a command.

    `described` maps each option that the page has described so far to the command where it stands.
    """
    yield from (f"### `comity {name}`", "")
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        if not paragraph.startswith("\b\n"):
            yield from (paragraph, "")
            continue
        literal = textwrap.dedent(re.sub(r"\AExamples?:\n", "", paragraph.removeprefix("\b\n")))
        if examples := [line for line in literal.splitlines() if line != f"comity {name}"]:
            yield from ("```text", *examples, "```", "")
    if name == "serve":
        yield from (
            "Most [settings](configuration.md#settings) are also flags, with `-` in place of `_`.",
            "",
        )
    by_owner: dict[str, list[Row]] = {}
    for row in _rows(name, command):
        by_owner.setdefault(described.setdefault(row, name), []).append(row)
    if own := by_owner.pop(name, None):
        yield from _table("Option", own)
    taken = [
        f"{', '.join(names for names, _ in rows)} as for [`{owner}`](#comity-{owner.replace(' ', '-')})"
        for owner, rows in by_owner.items()
    ]
    if taken:
        yield from (f"Takes {'; '.join(taken)}.", "")


def _rows(name: str, command: Any) -> list[Row]:
    """Return the options of a command, without those that the top of the page describes."""
    return [
        _row(each)
        for each in command.params
        if each.opts[0] not in ("--help", "--url", "--json")
        and not getattr(each, "hidden", False)
        and not (name == "serve" and each.opts[0].removeprefix("--") in SETTINGS)
    ]


def _row(parameter: Any) -> Row:
    names = list(dict.fromkeys([*parameter.opts, *parameter.secondary_opts]))
    if parameter.param_type_name == "argument":
        names = [name.upper() for name in names]
    default = "on" if parameter.default is True else getattr(parameter.default, "value", parameter.default)
    text = " ".join((parameter.help or "").split()).replace("|", "\\|")
    if not (default is None or default is False or default == "" or parameter.show_default is False):
        text += f" Default: `{default}`."
    return ", ".join(f"`{name}`" for name in names), text


def _table(heading: str, rows: list[Row]) -> list[str]:
    return [f"| {heading} | Description |", "|---|---|", *(f"| {name} | {text} |" for name, text in rows), ""]


def main() -> int:
    """Write the page, or with --check report whether it is up to date."""
    wanted = written()
    current = PAGE.read_text() == wanted
    if "--check" in sys.argv:
        print("up to date" if current else f"{PAGE} is out of date: run `make docs`")
        return 0 if current else 1
    PAGE.write_text(wanted)
    return 0


if __name__ == "__main__":
    sys.exit(main())
