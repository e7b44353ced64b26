"""`comity config`: show, change and roll back the runtime settings of a cluster."""

import json
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Annotated, Any

import typer

from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import AsJson, Url
from comity.observe.tables import format_table

app = typer.Typer(add_completion=False)
OverrideNodeOption = Annotated[
    int | None, typer.Option(min=1, metavar="NODE", help="Apply to this node only (a per-node override).")
]


@app.command()
def get(
    pattern: Annotated[str, typer.Argument(help="A name, or a pattern such as 'slowlog-*'.")] = "*",
    changed: Annotated[
        bool, typer.Option("--changed", help="Show only settings that differ from their defaults.")
    ] = False,
    url: Url = "",
    as_json: AsJson = False,
) -> None:
    """Show runtime settings with their values, defaults and per-node overrides.

    \b
    Example:
      comity config get 'slowlog-*'
    """
    known = json.loads(execute_or_exit("config", url, "CONFIG", "DESCRIBE"))
    found = {name: each for name, each in known.items() if fnmatchcase(name.lower(), pattern.lower())}
    if not found:
        fail("config", f"no runtime setting matches {pattern!r}; `comity config get` lists them", 2)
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
        (name, node, _format_value(value), _format_value(each["default"]))
        for name, each in found.items()
        for node, value in {"all": each["value"], **each["exceptions"]}.items()
    ]
    typer.echo("\n".join(format_table([("setting", "node", "value", "default"), *rows])))
    if pattern in found:
        typer.echo(found[pattern]["summary"])


@app.command("set", context_settings={"ignore_unknown_options": True})  # A value may be -1.
def set_(
    pairs: Annotated[list[str], typer.Argument(help="One or more NAME VALUE pairs.")],
    on: OverrideNodeOption = None,
    url: Url = "",
) -> None:
    """Change one or more settings atomically. Changes are validated, replicated and persisted.

    \b
    Example:
      comity config set maxmemory 1gb maxmemory-policy allkeys-lru
      comity config set timeout 300 --on 2
    """
    if unknown := [word for word in pairs if word.startswith("--")]:
        raise typer.BadParameter(f"unknown option {unknown[0]}")
    if len(pairs) % 2:
        fail("config", f"missing value for {pairs[-1]!r}; usage: comity config set NAME VALUE", 2)
    execute_or_exit("config", url, "CONFIG", *(("SETON", str(on)) if on else ("SET",)), *pairs)
    typer.echo(f"set for {f'node {on}' if on else 'the cluster'}: {', '.join(pairs[::2])}")


@app.command()
def reset(
    names: Annotated[list[str], typer.Argument(help="Setting names.")],
    on: OverrideNodeOption = None,
    url: Url = "",
) -> None:
    """Reset settings to their defaults. With --on, remove that node's overrides.

    \b
    Example:
      comity config reset maxmemory
    """
    execute_or_exit("config", url, "CONFIG", "RESET", str(on or 0), *names)
    typer.echo(f"reset for {f'node {on}' if on else 'the cluster'}: {', '.join(names)}")


@app.command()
def history(url: Url = "", as_json: AsJson = False) -> None:
    """List recent changes, oldest first, with the time, the user and the old and new values.

    \b
    Example:
      comity config history
    """
    changes = json.loads(execute_or_exit("config", url, "CONFIG", "HISTORY"))
    if as_json:
        typer.echo(json.dumps(changes))
        return
    rows = [
        (
            each["number"],
            f"{datetime.fromtimestamp(each['at_ms'] // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}",
            _format_value(f"{each['user']}@{each['address']}"),
            each["node"] or "all",
            _format_changes(each["before"], each["after"])
            + (f" (undoes {each['undoes']})" if each["undoes"] else ""),
        )
        for each in changes
    ]
    typer.echo("\n".join(format_table([("change", "time", "user", "node", "values"), *rows])))


@app.command()
def undo(
    change: Annotated[
        int | None,
        typer.Argument(
            min=1, help="Change number from the history. Defaults to the latest change not yet undone."
        ),
    ] = None,
    url: Url = "",
) -> None:
    """Roll back a change, unless its settings have changed again since.

    The rollback is recorded in the history as a new change.

    \b
    Example:
      comity config undo
      comity config undo 12
    """
    changes = json.loads(execute_or_exit("config", url, "CONFIG", "HISTORY"))
    number = change or _last_undoable_change(changes)
    execute_or_exit("config", url, "CONFIG", "UNDO", str(number))
    steps = [_format_changes(each["after"], each["before"]) for each in changes if each["number"] == number]
    typer.echo(": ".join([f"undid change {number}", *steps]))


def _last_undoable_change(changes: list[dict[str, Any]]) -> int:
    """Return the number of the newest change that is not an undo and has not been undone, so that repeated
    undos go further back.
    """
    undone = set()
    for each in reversed(changes):
        if each["number"] not in undone:
            if not each["undoes"]:
                return int(each["number"])
            undone.add(each["undoes"])
    return fail("config", "no change is left to undo; see comity config history", 2)


def _format_changes(before: dict[str, str | None], after: dict[str, str | None]) -> str:
    return ", ".join(
        f"{name} {_format_value(before[name])} -> {_format_value(value)}" for name, value in after.items()
    )


def _format_value(value: str | None) -> str:
    if value is None:
        return "(not set)"
    return value if value and value.isprintable() else json.dumps(value)
