"""`comity token`: issue and revoke expiring access tokens."""

from typing import Annotated

import typer

from comity.cli.errors import execute_or_exit, exit_on_invalid_value
from comity.cli.options import Url
from comity.cli.user_changes import execute_and_warn
from comity.parsing.scalars import parse_whole_duration

app = typer.Typer(add_completion=False, help="Issue or revoke expiring access tokens.")


@app.command()
def issue(
    user: Annotated[str, typer.Option(help="The user that the token authenticates.")],
    ttl: Annotated[str, typer.Option(help="Lifetime, such as 30s, 15m, 1h, 7d.")] = "1h",
    url: Url = "",
) -> None:
    """Issue an expiring access token. Any Redis client can send it as the user's password.

    \b
    Example:
      comity token issue --user shop --ttl 1h
    """
    with exit_on_invalid_value("token", "--ttl"):
        seconds = parse_whole_duration(ttl, "s", needs_unit=True)
    token, number = execute_or_exit("token", url, "COMITY.TOKEN", "ISSUE", user, str(seconds))
    typer.echo(token)
    typer.echo(f"to revoke it: comity token revoke {number}", err=True)


@app.command()
def revoke(
    number: Annotated[str, typer.Argument(help="The token ID printed by `comity token issue`.")],
    url: Url = "",
) -> None:
    """Revoke an access token on all nodes.

    \b
    Example:
      comity token revoke TOKEN_ID
    """
    execute_and_warn("token", url, "COMITY.TOKEN", "REVOKE", number)
    typer.echo(f"revoked: {number}")
