"""Make the commands and options of docs/reference/cli.md from the command line itself.

    python tools/docs/cli_reference.py            # what `make docs` runs
    python tools/docs/cli_reference.py --check    # exit 1 when the page is out of date

The page is written by hand but for what lies below its marker.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from typer.main import get_command

from comity.console.main import COMMANDS, application

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "cli.md"
MARKER = "<!-- make docs: everything below is made from the command line -->\n"


def written() -> str:
    """The page as it ought to be."""
    by_hand = PAGE.read_text().partition(MARKER)[0]
    root: Any = get_command(application(COMMANDS))
    sections = [line for name in COMMANDS for line in _section(f"comity {name}", root.commands[name], "##")]
    return by_hand + MARKER + "\n".join(["", *sections]).rstrip() + "\n"


def _section(name: str, command: Any, heading: str) -> Iterator[str]:
    """The heading of a command, what it says of itself, its options, and the commands in it."""
    yield from (f"{heading} `{name}`", "", *inspect.cleandoc(command.help).splitlines(), "")
    inner = getattr(command, "commands", {})
    rows = [] if inner else [_row(each) for each in command.params if _is_shown(each)]
    if rows:
        yield from ("| option | default | what it is |", "|---|---|---|", *rows, "")
    for part, each in inner.items():
        yield from _section(f"{name} {part}", each, heading + "#")


def _is_shown(parameter: Any) -> bool:
    return parameter.name != "help" and not getattr(parameter, "hidden", False)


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
        text += f" Also by the environment: `{parameter.envvar}`."
    return f"| {', '.join(f'`{name}`' for name in names)} | {shown} | {text} |"


def main() -> int:
    """Write the page, or with --check say whether it is as it ought to be."""
    wanted = written()
    current = PAGE.read_text() == wanted
    if "--check" in sys.argv:
        print("up to date" if current else f"{PAGE} is out of date: run `make docs`")
        return 0 if current else 1
    PAGE.write_text(wanted)
    return 0


if __name__ == "__main__":
    sys.exit(main())
