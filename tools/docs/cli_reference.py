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
from typing import Any, get_args

from typer.main import get_command

from comity.cli.main import COMMANDS, SECTIONS, application
from comity.cli.options import AsJson, Url

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "cli.md"
MARKER = "<!-- make docs: everything below is made from the command line -->\n"
COMMON = {
    "--url": (get_args(Url)[1].help, ""),
    "--json": (get_args(AsJson)[1].help, False),
}
"""Options that the page describes once, with their usual help and default."""


def written() -> str:
    """Return the up-to-date text of the page."""
    by_hand = PAGE.read_text().partition(MARKER)[0]
    root: Any = get_command(application(COMMANDS))
    lines = [line for heading, section in SECTIONS.items() for line in _section(heading, section, root)]
    return by_hand + MARKER + "\n".join(["", *lines]).rstrip() + "\n"


def _section(heading: str, section: Mapping[str, tuple[str, str]], root: Any) -> Iterator[str]:
    """Yield one section of `comity --help`: a table of its commands, then each command."""
    yield from (f"## {heading}", "", "| Command | Summary |", "|---|---|")
    commands = {}
    for name, (_, summary) in section.items():
        inner = getattr(root.commands[name], "commands", {})
        found = {f"{name} {part}": each for part, each in inner.items() if not each.hidden}
        found = found or {name: root.commands[name]}
        yield f"| [`{name}`](#comity-{next(iter(found)).replace(' ', '-')}) | {summary} |"
        commands |= found
    yield ""
    for name, command in commands.items():
        yield from _command(name, command)


def _command(name: str, command: Any) -> Iterator[str]:
    """Yield the heading, description, examples and options of a command."""
    yield from (f"### `comity {name}`", "")
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        if paragraph.startswith("\b\n"):
            literal = re.sub(r"\AExamples?:\n", "", paragraph.removeprefix("\b\n"))
            yield from ("```text", textwrap.dedent(literal), "```", "")
        else:
            yield from (paragraph, "")
    shown = [each for each in command.params if each.name != "help" and not getattr(each, "hidden", False)]
    common = [each for each in shown if COMMON.get(each.opts[0]) == (each.help or "", each.default)]
    if rows := [_row(each) for each in shown if each not in common]:
        yield from ("| Option | Default | Description |", "|---|---|---|", *rows, "")
    if common:
        yield from (f"Common options: {', '.join(f'`{each.opts[0]}`' for each in common)}.", "")


def _row(parameter: Any) -> str:
    names = [*parameter.opts, *parameter.secondary_opts]
    if parameter.param_type_name == "argument":
        names = [name.upper() for name in names]
    default = parameter.default
    if default is True:
        default = "on"
    unsaid = default is None or default is False or default == "" or parameter.show_default is False
    shown = "" if unsaid else f"`{default}`"
    text = " ".join((parameter.help or "").split()).replace("|", "\\|")
    if parameter.envvar:
        text += f" Environment variable: `{parameter.envvar}`."
    return f"| {', '.join(f'`{name}`' for name in names)} | {shown} | {text} |"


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
