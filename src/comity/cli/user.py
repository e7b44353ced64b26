"""`comity user`: manage ACL users whose passwords are stored as Argon2 hashes."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import AsJson, Url
from comity.cli.password_input import ask_password
from comity.cli.user_changes import execute_and_warn
from comity.observe.tables import format_table
from comity.ops.profile import profile_path, update_password
from comity.ops.redis_connection import resolve_url

app = typer.Typer(add_completion=False, help="Manage users and their passwords.")
Name = Annotated[str, typer.Argument(help="The user name.")]


@app.command()
def add(
    name: Name,
    rules: Annotated[
        list[str] | None,
        typer.Argument(help="ACL SETUSER rules, such as '~orders:*' +@read. Default: all permissions."),
    ] = None,
    url: Url = "",
) -> None:
    """Create a user, or replace one of the same name.

    Prompts for a password, or reads it from standard input if that is not a terminal, and stores it as an
    Argon2 hash.

    \b
    Example:
      comity user add analyst '~orders:*' +@read +@connection
      comity user add shop < password.txt
    """
    from comity.security.users import RuleError, User, apply_rules

    wanted = rules or ["~*", "&*", "+@all"]
    try:
        apply_rules(User(), [rule.encode() for rule in wanted])
    except RuleError as error:
        fail("user", str(error), 2)  # Fail before prompting for a password.
    _set_password(name, url, ["reset", "on", *wanted])
    typer.echo(f"created: {name}")


@app.command()
def password(name: Name, url: Url = "") -> None:
    """Change a user's password.

    Prompts for the password, or reads it from standard input if that is not a terminal.

    \b
    Example:
      comity user password analyst
    """
    if execute_or_exit("user", url, "ACL", "GETUSER", name) is None:
        fail("user", f"there is no user {name!r}; see comity user list", 2)
    _set_password(name, url, ["resetpass"])
    typer.echo(f"changed: {name}")


def _set_password(name: str, url: str, rules: list[str]) -> None:
    from comity.security.passwords import argon2_hash

    given = ask_password("user", "comity user add NAME", twice=True)
    execute_and_warn("user", url, "ACL", "SETUSER", name, *rules, argon2_hash(given))
    try:
        if update_password(resolve_url(url), name, given):
            typer.echo(f"saved the new password in {profile_path()}", err=True)
    except (ValueError, OSError) as error:
        typer.echo(f"warning: the password is set, but your profile is unchanged: {error}", err=True)


@app.command("list")
def list_(url: Url = "", as_json: AsJson = False) -> None:
    """List the users and their ACL rules, without password hashes.

    \b
    Example:
      comity user list
    """
    rows = [("user", "rules")]
    for line in execute_and_warn("user", url, "ACL", "LIST"):
        _, name, rules = line.split(" ", 2)
        rows.append((name, " ".join(word for word in rules.split() if word[0] not in "#$")))
    if as_json:
        typer.echo(json.dumps(dict(rows[1:]), indent=1))
        return
    for text in format_table(rows):
        typer.echo(text)


@app.command()
def remove(name: Name, url: Url = "") -> None:
    """Delete a user and close that user's connections on all nodes.

    Warns of each node that has missed the deletion, and still serves some keyspaces to the user.

    \b
    Example:
      comity user remove analyst
    """
    if not execute_and_warn("user", url, "ACL", "DELUSER", name):
        fail("user", f"there is no user {name!r}; see comity user list", 2)
    typer.echo(f"removed: {name}")
