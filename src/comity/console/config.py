"""`comity config`: the settings of a running cluster, who has changed them, and the way back."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Annotated, Any

import typer

from comity.console.options import AsJson, Url
from comity.console.port import ask, fail
from comity.observe.tables import aligned

app = typer.Typer(add_completion=False)
On = Annotated[int | None, typer.Option(min=1, metavar="NODE", help="For this node alone: an exception.")]


@app.command()
def get(
    pattern: Annotated[str, typer.Argument(help="A name, or a pattern such as 'slowlog-*'.")] = "*",
    changed: Annotated[bool, typer.Option("--changed", help="Only what is not at its default.")] = False,
    url: Url = "",
    as_json: AsJson = False,
) -> None:
    """Show settings: their values, their defaults, and the exceptions of single nodes."""
    known = json.loads(ask("config", url, "CONFIG", "DESCRIBE"))
    found = {name: each for name, each in known.items() if fnmatchcase(name.lower(), pattern.lower())}
    if not found:
        fail("config", f"no setting that can change is called {pattern!r}; comity config get lists them", 2)
    if changed:
        found = {
            name: each
            for name, each in found.items()
            if each["value"] != each["default"] or each["exceptions"]
        }
    if as_json:
        typer.echo(json.dumps(found))
        return
    rows = [
        (name, node, _shown(value), _shown(each["default"]))
        for name, each in found.items()
        for node, value in {"all": each["value"], **each["exceptions"]}.items()
    ]
    typer.echo("\n".join(aligned([("setting", "on", "value", "default"), *rows])))
    if pattern in found:
        typer.echo(found[pattern]["summary"])


@app.command("set", context_settings={"ignore_unknown_options": True})  # A value may be -1.
def set_(
    pairs: Annotated[list[str], typer.Argument(help="NAME VALUE, once or several times.")],
    on: On = None,
    url: Url = "",
) -> None:
    """Change settings, all of them or none. They are checked, replicated and kept."""
    if unknown := [word for word in pairs if word.startswith("--")]:
        raise typer.BadParameter(f"there is no option {unknown[0]}")
    if len(pairs) % 2:
        fail("config", f"{pairs[-1]!r} lacks a value: comity config set NAME VALUE", 2)
    ask("config", url, "CONFIG", *(("SETON", str(on)) if on else ("SET",)), *pairs)
    typer.echo(f"set for {f'node {on}' if on else 'the cluster'}: {', '.join(pairs[::2])}")


@app.command()
def reset(
    names: Annotated[list[str], typer.Argument(help="Of settings.")], on: On = None, url: Url = ""
) -> None:
    """Give settings their defaults again; with --on, end the exceptions of a node."""
    ask("config", url, "CONFIG", "RESET", str(on or 0), *names)
    typer.echo(f"reset for {f'node {on}' if on else 'the cluster'}: {', '.join(names)}")


@app.command()
def history(url: Url = "", as_json: AsJson = False) -> None:
    """Show the last changes of settings, the oldest first: when, by whom, from what to what."""
    changes = json.loads(ask("config", url, "CONFIG", "HISTORY"))
    if as_json:
        typer.echo(json.dumps(changes))
        return
    rows = [
        (
            each["number"],
            f"{datetime.fromtimestamp(each['at_ms'] // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}",
            _shown(f"{each['user']}@{each['address']}"),
            each["node"] or "all",
            _steps(each["before"], each["after"]) + (f" (undoes {each['undoes']})" if each["undoes"] else ""),
        )
        for each in changes
    ]
    typer.echo("\n".join(aligned([("change", "when", "who", "on", "what"), *rows])))


@app.command()
def undo(
    change: Annotated[
        int | None, typer.Argument(min=1, help="Its number in the history; else the last that is not undone.")
    ] = None,
    url: Url = "",
) -> None:
    """Take a change back, unless its settings were changed again since. That is a change too."""
    changes = json.loads(ask("config", url, "CONFIG", "HISTORY"))
    number = change or _last(changes)
    ask("config", url, "CONFIG", "UNDO", str(number))
    steps = [_steps(each["after"], each["before"]) for each in changes if each["number"] == number]
    typer.echo(": ".join([f"change {number} is undone", *steps]))


def _last(changes: list[dict[str, Any]]) -> int:
    """The newest change that neither is undone nor undoes one, so that each undo goes further back."""
    undone = set()
    for each in reversed(changes):
        if each["number"] not in undone:
            if not each["undoes"]:
                return int(each["number"])
            undone.add(each["undoes"])
    return fail("config", "no change is left to undo; see comity config history", 2)


def _steps(before: dict[str, str | None], after: dict[str, str | None]) -> str:
    return ", ".join(f"{name} {_shown(before[name])} -> {_shown(value)}" for name, value in after.items())


def _shown(value: str | None) -> str:
    if value is None:
        return "(not set)"
    return value if value and value.isprintable() else json.dumps(value)
