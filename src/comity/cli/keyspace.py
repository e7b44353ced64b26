"""`comity keyspace`: a command-line front end for the KEYSPACE command."""

import json
import sys
import time
from typing import Annotated

import typer

from comity.cli import member
from comity.cli.errors import execute_or_exit, exit_on_error, fail
from comity.cli.keyspace_backends import attach, stored, warn_of_namesakes
from comity.cli.options import (
    AsJson,
    Consistency,
    KeyspaceName,
    ProtocolOption,
    Replication,
    Url,
    complete_from,
)
from comity.cli.progress import pluralize
from comity.formats.keyspace_names import is_database_keyspace
from comity.formats.phrases import DROP_SIBLINGS, HOLDS_STORE, IN_METADATA_GROUP
from comity.observe.status import decode_status
from comity.observe.tables import format_table
from comity.ops.errors import CommandError
from comity.ops.keyspace_status import (
    POLL_S,
    format_progress,
    is_interactive,
    keyspace_statuses,
    poll_change,
    query_cancellations,
)
from comity.ops.redis_connection import execute, parse_options, url_argument

PROGRESS_INTERVAL_S = 10.0
"""The interval between progress lines when there is no terminal for a progress bar."""

app = typer.Typer(add_completion=False, help="Create, list, describe, alter or drop keyspaces.")

NewName = Annotated[
    str,
    typer.Argument(
        help="Keyspace name. The keyspace holds the keys that start with 'NAME:'. ':db1' is database 1."
    ),
]
Replicas = Annotated[int, typer.Option(min=0, help="Number of replicas of each key.", show_default=False)]
Partition = Annotated[
    str,
    typer.Option(
        help="How to shard the keys: by 'hash' slot or by key 'range'.",
        autocompletion=complete_from("hash", "range"),
    ),
]
ShardCount = Annotated[int, typer.Option("--shards", min=0, help="Number of shards.", show_default=False)]
Nodes = Annotated[str, typer.Option(metavar="1,2,3|any", help="IDs of the nodes that may hold replicas.")]
Wait = Annotated[
    bool | None,
    typer.Option(
        "--wait/--no-wait",
        help="Wait until the keyspace has settled, and fail if the change is cancelled. This is the default "
        "on a terminal.",
        show_default=False,
    ),
]
DropSiblings = Annotated[
    bool, typer.Option("--drop-siblings", help="Accept that keys keep fewer of their concurrent values.")
]


@app.command()
def create(
    name: NewName,
    url: Url = "",
    replication: Replication = "raft",
    consistency: Consistency = "",
    replicas: Replicas = 0,
    partition: Partition = "",
    shards: ShardCount = 0,
    nodes: Nodes = "",
    option: ProtocolOption = None,
    wait: Wait = None,
) -> None:
    """Create a keyspace: a key prefix ('NAME:') with its own replication.

    Existing keys with the prefix migrate into it online. Without --replicas, every machine holds a replica.

    \b
    Example:
      comity keyspace create carts --replication gossip --consistency causal
      comity keyspace create orders --partition hash --shards 8 --replicas 3
    """
    words = _keyspace_args(replication, consistency, replicas, partition, shards, nodes, option)
    execute_or_exit("keyspace", url, "KEYSPACE", "CREATE", name, *words)
    warn_of_namesakes(name, url, parse_options(option).get("url", ""))
    if _finish_change(name, url, wait):
        typer.echo(f"created: {name}; run `comity explain {name}{url_argument(url)}` to see its guarantees")


@app.command("list")
def list_(url: Url = "", as_json: AsJson = False) -> None:
    """List keyspaces with their replication mode, consistency level, shard count and state.

    \b
    Example:
      comity keyspace list
    """
    with exit_on_error("keyspace"):
        known = keyspace_statuses(url)
        cancelled = query_cancellations(url)
    names = ["name", "replication", "level", "shards", "state"]
    rows = [[each.name, each.replication, each.level, each.shard_count, each.state] for each in known]
    if any(is_database_keyspace(each.name) for each in known):
        names.append("database")
        for row, each in zip(rows, known, strict=True):
            row.append(each.info.get("database", 0))
    if as_json:
        typer.echo(json.dumps([dict(zip(names, row, strict=True)) for row in rows], indent=1))
    else:
        for line in format_table([["consistency" if name == "level" else name for name in names], *rows]):
            typer.echo(line)
    for cancellation in cancelled.values():
        typer.echo(f"warning: {cancellation}", err=True)


@app.command()
def info(name: KeyspaceName, url: Url = "", as_json: AsJson = False) -> None:
    """Print the definition, shards and state of a keyspace as JSON.

    \b
    Example:
      comity keyspace info orders
    """
    typer.echo(execute_or_exit("keyspace", url, "KEYSPACE", "INFO", name))


@app.command()
def alter(
    name: KeyspaceName,
    url: Url = "",
    replication: Replication = "",
    consistency: Consistency = "",
    replicas: Replicas = 0,
    partition: Partition = "",
    shards: ShardCount = 0,
    nodes: Nodes = "",
    option: ProtocolOption = None,
    wait: Wait = None,
    drop_siblings: DropSiblings = False,
) -> None:
    """Change the replication, consistency, sharding or placement of a keyspace online.

    \b
    Example:
      comity keyspace alter orders --shards 16 --wait
      comity keyspace alter :db1 --replication primary-backup
      comity keyspace alter :db1 --replication engine --shards 1 --option url=postgresql://db/app
    """
    words = _keyspace_args(replication, consistency, replicas, partition, shards, nodes, option)
    if not words:
        fail("keyspace", "nothing to change; pass an option such as --consistency or --shards", 2)
    _send_change(url, "ALTER", name, *words, drop_siblings=drop_siblings)
    warn_of_namesakes(name, url, parse_options(option).get("url", ""))
    if replication.lower() == "engine" and not shards:
        _warn_of_backend_shards(name, url)
    if _finish_change(name, url, wait):
        typer.echo(f"altered: {name}")


@app.command()
def isolate(url: Url = "") -> None:
    """Move database 0 off the gateways, online, and wait until that is done.

    Until then, every gateway stores all keys of the keyspace 'default'. An existing gateway's files may keep
    old values until you start it on an empty directory.

    \b
    Example:
      comity keyspace isolate
    """
    execute_or_exit("keyspace", url, "KEYSPACE", "ISOLATE")
    _wait_for(url, "default")
    while (status := decode_status(execute_or_exit("keyspace", url, "COMITY.STATUS"))).gateways_hold_data:
        if status.isolation_obstacle:
            fail("keyspace", status.isolation_obstacle, 1)
        time.sleep(POLL_S)
    typer.echo("isolated: only voting members store the keyspace default")


@app.command()
def lead(
    name: KeyspaceName,
    node: Annotated[int, typer.Argument(help="ID of the new leader.", min=1)],
    url: Url = "",
) -> None:
    """Make a node the leader of every shard of a keyspace that it has a replica of.

    \b
    Example:
      comity keyspace lead orders 2
    """
    with exit_on_error("keyspace"):
        try:
            execute(url, "KEYSPACE", "LEAD", name, str(node))
        except CommandError as error:
            if name != "default" or IN_METADATA_GROUP not in str(error):
                raise
            member.transfer(node, url)
            return
    typer.echo(f"transferring leadership of {name} to node {node}")
    _warn_of_unready_leaders(name, node, url)


def _warn_of_unready_leaders(name: str, target: int, url: str) -> None:
    """A leader that lags behind the catalogue has not seen the request yet."""
    from comity.formats.keyspace_names import keyspace_of_group
    from comity.ops.node_status import NoNodeReachableError, query_members

    try:
        seen = query_members(url)
    except NoNodeReachableError:
        return
    for each in seen:
        led = {keyspace_of_group(group) for group, own in each.keyspaces.items() if own.role == "leader"}
        if name in led and each.node != target and not each.is_ready:
            typer.echo(
                f"warning: node {each.node} is not ready, and may keep the lead until it is; "
                "see `comity status`",
                err=True,
            )


@app.command()
def drop(
    name: KeyspaceName,
    url: Url = "",
    delete: Annotated[
        bool | None,
        typer.Option(
            "--delete/--keep",
            help="Delete the keys, or keep them by moving them to 'default'.",
            show_default=False,
        ),
    ] = None,
    etcd_store: Annotated[
        bool, typer.Option("--etcd-store", help="With --delete, confirm that an etcd store is to be deleted.")
    ] = False,
    wait: Wait = None,
    drop_siblings: DropSiblings = False,
) -> None:
    """Drop a keyspace, and either delete its keys or move them to 'default'.

    \b
    Example:
      comity keyspace drop carts --delete
    """
    if delete is not False and _holds_store(name, url):
        _confirm_drop_of_store(name, is_confirmed=bool(delete and etcd_store))
        delete = True
    if delete is None:
        delete = _prompt_delete_keys(name, url)
    _send_change(url, "DROP", name, "DELETE" if delete else "KEEP", drop_siblings=drop_siblings)
    if _finish_change(name, url, wait, gone=True):
        typer.echo(f"dropped: {name}")


app.command()(stored)
app.command()(attach)


def _send_change(url: str, *words: str, drop_siblings: bool) -> None:
    with exit_on_error("keyspace"):
        try:
            execute(url, "KEYSPACE", *words, *([DROP_SIBLINGS] if drop_siblings else []))
        except CommandError as error:
            if DROP_SIBLINGS not in str(error):
                raise
            fail("keyspace", str(error).replace(f"add {DROP_SIBLINGS}", "pass --drop-siblings"), 1)


def _warn_of_backend_shards(name: str, url: str) -> None:
    """Print a warning if a keyspace takes several shards along to an external backend."""
    from comity.keyspaces.explain import describe_backend_shards

    try:
        shards = len(json.loads(execute(url, "KEYSPACE", "INFO", name)).get("shards", ()))
    except CommandError, ValueError:
        return  # A new database has one shard.
    if shards > 1:
        typer.echo(f"warning: {describe_backend_shards(name, shards)}", err=True)


def _holds_store(name: str, url: str) -> bool:
    try:
        return bool(json.loads(execute(url, "KEYSPACE", "INFO", name)).get("is_reserved"))
    except CommandError:
        return False  # The drop reports what is wrong.


def _confirm_drop_of_store(name: str, *, is_confirmed: bool) -> None:
    """Exit with an error unless the operator has agreed, or does so on a terminal."""
    if is_confirmed:
        return
    loss = f"keyspace {name!r} {HOLDS_STORE}, with the keys, locks and leases of all its clients"
    if not (sys.stdin.isatty() and is_interactive()):
        fail("keyspace", f"{loss}: nothing was done; to delete it, pass --delete --etcd-store", 2)
    if typer.prompt(f"The {loss}. To delete it, type its name", err=True).strip() != name:
        fail("keyspace", "that is not its name: nothing was done", 2)


def _prompt_delete_keys(name: str, url: str) -> bool:
    """Ask whether to delete the keyspace's keys (True) or keep them. Exit with an error if there is no
    terminal.
    """
    with exit_on_error("keyspace"):
        known = keyspace_statuses(url, name)[0]
    counts = [shard["keys"] for shard in known.shards]
    # A lagging node may report zero keys for a shard that has some.
    keys = f"has {pluralize(sum(counts), 'key')}" if counts and all(counts) else "may have keys"
    if not (sys.stdin.isatty() and is_interactive()):
        fail(
            "keyspace",
            f"{name!r} {keys}; pass --delete to delete them, or --keep to move them to 'default'",
            2,
        )
    answer = typer.prompt(f"{name!r} {keys}. Delete them, or keep them in 'default'? [delete/keep]", err=True)
    if answer.strip().lower() not in ("delete", "keep"):
        fail("keyspace", f"{answer!r} is neither 'delete' nor 'keep': nothing was done", 2)
    return bool(answer.strip().lower() == "delete")


def _finish_change(name: str, url: str, wanted: bool | None, *, gone: bool = False) -> bool:
    """Return whether a keyspace change has completed. Wait for it if `wanted` is true, or if `wanted` is None
    and standard error is a terminal. `gone` means that the change drops the keyspace.

    If it is still running, print how to follow its progress.
    """
    if is_interactive() if wanted is None else wanted:
        _wait_for(url, name, gone=gone)
        return True
    with exit_on_error("keyspace"):
        known = keyspace_statuses(url, name)[0]
        is_dropped = gone and not known.state
        if (
            "trouble" in known.info
            and not is_dropped
            and (cancellation := query_cancellations(url).get(name))
        ):
            fail("keyspace", cancellation, 1)
    if known.state in ("", "active"):
        return True
    typer.echo(
        f"started: {name} is {known.state}; run `comity shards{url_argument(url)}` to see the progress, or "
        f"`comity status --wait{url_argument(url)}` to wait for the outcome"
    )
    return False


def _keyspace_args(
    replication: str,
    consistency: str,
    replicas: int,
    partition: str,
    shards: int,
    nodes: str,
    option: list[str] | None,
) -> list[str]:
    """Convert command-line options to arguments of KEYSPACE CREATE or ALTER."""
    values = {
        "REPLICATION": replication,
        "CONSISTENCY": consistency,
        "REPLICAS": replicas,
        "PARTITION": partition,
        "SHARDS": shards,
        "NODES": nodes,
    }
    words = [word for name, value in values.items() if value for word in (name, str(value))]
    try:
        return words + [word for pair in parse_options(option).items() for word in ("OPTION", *pair)]
    except ValueError as error:
        fail("keyspace", str(error), 2)


def _wait_for(url: str, name: str, *, gone: bool = False) -> None:
    """Show the progress of a keyspace change until it completes. `gone` means that it drops the keyspace."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    console, status = Console(stderr=True), TextColumn("{task.fields[status]}")
    columns = TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn(), status
    progress = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    reasons: list[str] = []
    with exit_on_error("keyspace"), progress:
        task = progress.add_task(name, total=None, status="")
        printed_s = time.monotonic()
        for found, reasons in poll_change(url, name, gone=gone):
            detail = format_progress(found.migration) or "; ".join(reasons[:1])
            progress.update(task, description=f"{name}: {found.state}", status=detail)
            if not console.is_terminal and time.monotonic() - printed_s > PROGRESS_INTERVAL_S:
                printed_s = time.monotonic()
                console.print(f"{name}: {found.state}: {detail}", highlight=False)
    if reasons:
        typer.echo(f"note: the change is made, but {'; '.join(reasons)}", err=True)
