"""`comity explain`: what a keyspace promises, of a running cluster or of one that could be."""

from __future__ import annotations

import json
from contextlib import closing
from typing import Annotated

import typer

from comity.console.options import (
    AsJson,
    Consistency,
    KeyspaceName,
    ProtocolOption,
    Replication,
    Sources,
    Url,
)
from comity.console.port import ask, fail, words_of


def explain(
    keyspace: KeyspaceName = "",
    url: Url = "",
    replication: Replication = "",
    protocol: Sources = None,
    consistency: Consistency = "",
    replicas: Annotated[
        int,
        typer.Option(min=0, help="How many nodes hold it. By default 3; byzantine 4.", show_default=False),
    ] = 0,
    option: ProtocolOption = None,
    voters: Annotated[
        int,
        typer.Option(
            min=0, help="Of its cluster's control group. By default as many as replicas.", show_default=False
        ),
    ] = 0,
    as_json: AsJson = False,
) -> None:
    """Spell out what a keyspace promises.

    That is its CAP and PACELC class and why, quorums, faults tolerated, round trips, what may be lost or
    stale, what happens on each side of a partition, and which commands are possible. KEYSPACE is one of a
    running cluster. With --replication and what follows it describes one that need not exist, and asks no
    cluster.
    """
    described = bool(replicas or voters or option or consistency or protocol)
    if keyspace and (replication or described):
        fail(
            "explain",
            f"keyspace {keyspace!r} is asked of the cluster, which knows its protocol; leave out either the "
            "name or --replication, --protocol, --consistency, --replicas, --option and --voters",
            2,
        )
    if not keyspace and not replication:
        fail("explain", "name a keyspace of a running cluster, or describe one with --replication", 2)
    if keyspace:
        answer = ask("explain", url, "KEYSPACE", "EXPLAIN", keyspace, "JSON" if as_json else "TEXT")
        text = answer if as_json else "\n".join(answer)
    else:
        text = _described(
            replication.lower(), replicas, voters, option, consistency.lower(), as_json, protocol
        )
    typer.echo(text.rstrip())


def _described(
    replication: str,
    replicas: int,
    voters: int,
    options: list[str] | None,
    level: str,
    as_json: bool,
    sources: list[str] | None,
) -> str:
    from comity.keyspaces import choices, explain
    from comity.keyspaces.definition import KeyspaceError
    from comity.protocols.outside import with_outside

    protocols, troubles = with_outside(sources or ())
    if troubles:
        fail("explain", troubles[0], 2)
    try:
        protocol = choices.find_protocol(protocols, replication)
        replicas = replicas or choices.usual_replicas(protocol)
        checked = choices.checked_options(protocol, words_of(options))
        given = choices.chosen_level(protocol, checked, replicas, level or None)
        explained = explain.explain("", protocol, checked, given, replicas, voters)
    except (KeyspaceError, ValueError) as error:
        fail("explain", str(error), 2)
    if choices.is_foreign(protocol):
        from comity.protocols.engine.contract import EngineError
        from comity.server.engines import connect

        try:
            with closing(connect(checked["url"])) as engine:
                explained = explain.looked_into(explained, engine)
        except EngineError as error:
            explained = explain.unseen(explained, error)
    return json.dumps(explained, indent=1) if as_json else explain.as_text(explained)
