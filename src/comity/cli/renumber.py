"""`comity renumber`: give an etcd store short revisions again."""

import sys
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.cli.options import Url
from comity.etcd.options import DEFAULT_KEYSPACE
from comity.formats.etcd_stores import MapInfo
from comity.formats.keyspace_names import store_key
from comity.ops.errors import CommandError
from comity.ops.redis_connection import one_node

app = typer.Typer(add_completion=False)

COMMAND = "renumber"
RISK = (
    "The store's revisions will go back. Wherever a revision serves as a fencing token, a stale holder then\n"
    "outranks every new one. Stop the holders of locks, and reset each stored token. The history is lost,\n"
    "watchers must list again, and the store rejects all calls until this command ends."
)


@app.command()
def renumber(
    url: Url = "",
    keyspace: Annotated[str, typer.Option(help="Keyspace of the store.")] = DEFAULT_KEYSPACE,
    yes: Annotated[bool, typer.Option("--yes", help="Accept that revisions go back.")] = False,
) -> None:
    """Give an etcd store revisions below 10^14, which Lua's JSON does not round.

    Revisions go back, which breaks fencing tokens that were taken from them. Keys, values and leases stay.
    If the command is interrupted, run it again.

    \b
    Example:
      comity renumber --keyspace etcd
    """
    try:
        if not _is_needed(url, keyspace):
            typer.echo("the store has short revisions already")
            return
        typer.echo(RISK, err=True)
        if not (yes or (sys.stdin.isatty() and typer.confirm("Renumber?", err=True))):
            fail(COMMAND, "nothing was changed; to accept this, pass --yes", 1)
        with one_node(url) as call:
            while (reply := call("REV.JUMP", store_key(keyspace), "RENUMBER"))[1]:
                pass
    except CommandError as error:
        fail(COMMAND, str(error), error.exit_code)
    typer.echo(f"the store is at revision {reply[0]}")


def _is_needed(url: str, keyspace: str) -> bool:
    """Return whether a store may have long revisions. Raise `CommandError` if it cannot be renumbered."""
    from comity.store.types.revisioned.errors import RENUMBERING

    try:
        with one_node(url) as call:
            info = MapInfo(*call("REV.INFO", store_key(keyspace)))
    except CommandError as error:
        if RENUMBERING.decode() in str(error):
            return True
        raise
    if not info.revision:
        raise CommandError(f"the keyspace {keyspace} holds no etcd store; name one with --keyspace", 2)
    if info.quota_bytes is None:
        raise CommandError("this needs the new cluster format; first run `comity upgrade finalize`", 2)
    return not info.is_short
