"""`comity keyspace stored` and `attach`, for the keyspaces that an external backend has."""

import json
from contextlib import closing
from typing import Annotated

import typer

from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import AsJson, KeyspaceName, Url
from comity.observe.tables import format_table
from comity.ops.errors import CommandError
from comity.ops.redis_connection import execute

Backend = Annotated[str, typer.Argument(help="The backend's URL, such as postgresql://user@host/database.")]


def stored(backend: Backend, as_json: AsJson = False) -> None:
    """List the keyspaces in PostgreSQL or etcd. This needs no cluster.

    \b
    Example:
      comity keyspace stored postgresql://db/app
    """
    from comity.keyspaces.backends.datasets import UNDESCRIBED, survey
    from comity.placement import slot_of
    from comity.protocols.engine.contract import EngineError
    from comity.server.backend_url import public_url
    from comity.server.external import connect

    try:
        public_url(backend)  # This rejects a URL whose password an error could show.
        with closing(connect(backend, trusted=True)) as engine:
            datasets = survey(engine)
    except (EngineError, ValueError) as error:
        fail("keyspace", f"cannot list the backend: {error}", 1)
    if as_json:
        typer.echo(json.dumps([each.to_json() for each in datasets], indent=1))
        return
    names, rows = ["id", "cluster", "keyspace", "database", "state"], []
    for each in datasets:
        fields, keys = each.to_json(), [key for shard in each.shards for key in shard.keys]
        sample = ", ".join(repr(key[:40])[1:] for key in keys[:2]) or "none"
        if keys and each.state == UNDESCRIBED:
            sample += f" (seen in slots {min(map(slot_of, keys))} to {max(map(slot_of, keys))})"
        rows.append(
            [*("?" if fields[name] is None else fields[name] for name in names), len(each.shards), sample]
        )
    for line in format_table([[*names, "shards", "sample keys"], *rows]):
        typer.echo(line)
    if any(each.state == UNDESCRIBED for each in datasets):
        typer.echo(
            "note: each undescribed line is one shard of an earlier release. Stop its cluster before you "
            "attach it: in etcd, that release can still erase the rows",
            err=True,
        )


def attach(
    name: KeyspaceName,
    backend: Backend,
    url: Url = "",
    ids: Annotated[
        list[str] | None,
        typer.Option("--id", help="An ID from `comity keyspace stored`. Repeat it for undescribed shards."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Accept rows that are not live, or set the present keys aside.")
    ] = False,
) -> None:
    """Serve a keyspace that is in PostgreSQL or etcd, without copying. Its previous cluster loses access.

    \b
    Example:
      comity keyspace attach :db1 postgresql://db/app
    """
    words = [*(["ID", ",".join(ids)] if ids else []), *(["FORCE"] if force else [])]
    execute_or_exit("keyspace", url, "KEYSPACE", "ATTACH", name, "URL", backend, *words)
    typer.echo(f"attached: {name}")


def warn_of_namesakes(name: str, url: str, backend: str) -> None:
    """Print a warning if the backend that a keyspace moves to has other keys of its name."""
    if not backend:
        return
    from comity.keyspaces.backends.datasets import describe_namesakes

    try:
        found = json.loads(execute(url, "KEYSPACE", "STORED", backend, name))
    except CommandError, ValueError:
        return  # The release or the driver cannot list rows.
    if found:
        typer.echo(f"warning: {describe_namesakes(name, backend, [each['id'] for each in found])}", err=True)
