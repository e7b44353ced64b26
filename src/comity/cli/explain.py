"""`comity explain`: print the guarantees of an existing keyspace or a hypothetical configuration."""

import json
from contextlib import closing
from typing import Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.options import (
    AsJson,
    Consistency,
    KeyspaceName,
    ProtocolOption,
    ProtocolSources,
    Replication,
    Url,
)
from comity.ops.errors import CommandError
from comity.ops.redis_connection import execute, parse_options

DETAILS_HINT = "Add --details for quorums, data loss, consistency levels and each command."


def explain(
    keyspace: KeyspaceName = "",
    url: Url = "",
    replication: Replication = "",
    protocol: ProtocolSources = None,
    consistency: Consistency = "",
    replicas: Annotated[
        int,
        typer.Option(min=0, help="Number of replicas. Default: 3, or 4 for byzantine.", show_default=False),
    ] = 0,
    option: ProtocolOption = None,
    voters: Annotated[
        int,
        typer.Option(
            min=0,
            help="Number of voters in the metadata group. Default: the number of replicas.",
            show_default=False,
        ),
    ] = 0,
    as_json: AsJson = False,
    details: Annotated[
        bool, typer.Option("--details", help="Print the details after the summary. JSON always has them.")
    ] = False,
) -> None:
    """Show the guarantees of a keyspace.

    Prints one line each on reads, durability, availability, partitions and commands, and any warnings.
    --details adds the PACELC class, quorums, round trips, possible data loss, consistency levels and the
    list of commands. Pass KEYSPACE to query a running cluster, or --replication to describe a configuration
    without a cluster.

    \b
    Example:
      comity explain carts
      comity explain carts --details
      comity explain --replication quorum --replicas 5 --option r=2 --option w=4
    """
    described = bool(replicas or voters or option or consistency or protocol)
    if keyspace and (replication or described):
        fail(
            "explain",
            f"keyspace {keyspace!r} already has its settings in the cluster; omit either the name or "
            "--replication, --protocol, --consistency, --replicas, --option and --voters",
            2,
        )
    if not keyspace and not replication:
        fail("explain", "name a keyspace of a running cluster, or describe one with --replication", 2)
    if keyspace and (details or as_json):
        answer = _explain_keyspace(url, keyspace, "JSON" if as_json else "TEXT")
        typer.echo((answer if as_json else "\n".join(answer)).rstrip())
        return
    from comity.keyspaces.explain import as_summary, as_text

    if keyspace:
        explained = json.loads(_explain_keyspace(url, keyspace, "JSON"))
    else:
        explained = _explain_configuration(
            replication.lower(), replicas, voters, option, consistency.lower(), protocol
        )
    if as_json:
        typer.echo(json.dumps(explained, indent=1))
    elif details:
        typer.echo(as_text(explained).rstrip())
    else:
        typer.echo(f"{as_summary(explained)}\n{DETAILS_HINT}")


def _explain_keyspace(url: str, keyspace: str, form: str) -> Any:
    try:
        return execute(url, "KEYSPACE", "EXPLAIN", keyspace, form)
    except CommandError as error:
        from comity.protocols import load

        mode = keyspace.lower()
        advice = f". For the mode, run `comity explain --replication {mode}`" if mode in load() else ""
        fail("explain", f"{error}{advice}", error.exit_code)


def _explain_configuration(
    replication: str,
    replicas: int,
    voters: int,
    options: list[str] | None,
    level: str,
    sources: list[str] | None,
) -> dict[str, Any]:
    from comity.keyspaces import explain
    from comity.keyspaces import options as choices
    from comity.keyspaces.catalogue import KeyspaceError
    from comity.protocols.plugins import with_outside

    protocols, errors = with_outside(sources or ())
    if errors:
        fail("explain", errors[0], 2)
    try:
        protocol = choices.find_protocol(protocols, replication)
        replicas = replicas or choices.default_replicas(protocol)
        checked = choices.checked_options(protocol, parse_options(options))
        given = choices.chosen_level(protocol, checked, replicas, level or None)
        explained = explain.explain("", protocol, checked, given, replicas, voters)
    except (KeyspaceError, ValueError) as error:
        fail("explain", str(error), 2)
    if choices.is_external(protocol):
        from comity.protocols.engine.contract import EngineError
        from comity.server.external import connect

        try:
            with closing(connect(checked["url"])) as engine:
                explained = explain.with_backend_findings(explained, engine)
        except EngineError as error:
            explained = explain.with_backend_error(explained, error)
    return explained
