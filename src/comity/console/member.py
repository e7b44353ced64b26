"""`comity member`: membership changes and leader transfer, at the admin port of the node that leads."""

# ruff: noqa: D301

from __future__ import annotations

import json
import time
from typing import Annotated, Any

import typer

from comity.console.http import ask, order
from comity.console.login import current
from comity.console.nodes import NobodyAnswers, Seen, survey
from comity.console.options import AsJson, Keyspace, Url
from comity.console.port import ask as ask_cluster
from comity.console.port import fail
from comity.observe.tables import aligned

ELECTION_S = 3.0
COLUMNS = ("node", "role", "health", "peer", "redis", "admin")
ROLES = {"learners": "learner", "outgoing": "voter", "voters": "voter"}

app = typer.Typer(add_completion=False, help="Add, promote or remove a member, or move the leadership.")

NodeNumber = Annotated[int, typer.Argument(min=1, help="The node's number.")]
Peer = Annotated[str, typer.Argument(help="Its peer address, host:port.")]
Redis = Annotated[str, typer.Argument(help="Its Redis address, host:port.")]


@app.command("list")
def list_(url: Url = "", as_json: AsJson = False) -> None:
    """List the members with their roles, health and addresses.

    \b
    Example:
      comity member list
    """
    try:
        members = _members(survey(url))
    except ValueError as error:
        fail("member", str(error), 2)
    except NobodyAnswers as error:
        fail("member", str(error), 1)
    if as_json:
        typer.echo(json.dumps(members, indent=1))
        return
    rows = [[each[column] or "-" for column in COLUMNS] for each in members]
    typer.echo("\n".join(aligned([COLUMNS, *rows])))


def _members(seen: list[Seen]) -> list[dict[str, Any]]:
    """The membership according to the most up-to-date node that responded."""

    def freshness(each: Seen) -> tuple[int, bool, int]:
        group = each.keyspaces.get("default", {})
        return group.get("term", 0), group.get("leader") == each.node, group.get("applied", 0)

    source = max((each for each in seen if each.status is not None), key=freshness)
    group = source.keyspaces.get("default", {})
    membership = group.get("members") or {}
    roles = {node: role for kind, role in ROLES.items() for node in membership.get(kind, ())}
    if group.get("leader") in roles:
        roles[group["leader"]] = "leader"
    by_node = {each.node: each for each in seen}
    members = []
    for node in sorted(roles or by_node):
        each, addresses = by_node.get(node, Seen(node, "", None)), source.addresses.get(node, {})
        health = "unreachable" if each.status is None else "healthy" if each.status["ready"] else "not ready"
        members.append(
            {
                "node": node,
                "role": roles.get(node, "unknown"),
                "health": health,
                "peer": addresses.get("peer", ""),
                "redis": addresses.get("redis") or each.redis,
                "admin": each.admin,
            }
        )
    return members


@app.command()
def add(
    node: NodeNumber, peer: Peer, redis: Redis = "", url: Url = "", keyspace: Keyspace = "default"
) -> None:
    """Add a node as a learner. It gets the log but does not vote until it is promoted."""
    leader = _leader(url, keyspace)
    known = leader.addresses.get(node)
    if known is not None:
        fail(
            "member",
            f"node {node} is a member already, at {known['peer']}; give the new one another number, or see "
            "`comity member move` where the node has another address now",
            1,
        )
    invitation = ask_cluster("member", url, "COMITY.TOKEN", "INVITE", str(node)) if current().secure else ""
    body = {"action": "add", "node": node, "peer": peer, "redis": redis, "keyspace": keyspace}
    _order(leader, body)
    if not redis:
        typer.echo(
            f"note: node {node} has no Redis address, so tools and clients cannot discover it; "
            f"set one with `comity member move {node} {peer} HOST:PORT`",
            err=True,
        )
    if invitation:
        typer.echo(
            f"start it with: comity serve --node {node} --joining --join-token {invitation} --secrets ..."
        )


@app.command("update")
def move(node: NodeNumber, peer: Peer, redis: Redis, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Tell the others that a member has other addresses now. It is the same node, with the same data."""
    leader = _leader(url, keyspace)
    if node not in leader.addresses:
        fail("member", f"node {node} is no member; add it with `comity member add`", 1)
    _order(
        leader, {"action": "add", "node": node, "peer": peer, "redis": redis, "keyspace": keyspace}, "move"
    )


@app.command()
def promote(node: NodeNumber, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Make a learner that has caught up a voter."""
    _order(_leader(url, keyspace), {"action": "promote", "node": node, "keyspace": keyspace})


@app.command()
def remove(node: NodeNumber, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Remove a member. A removed number must not come back with an empty disk."""
    _order(_leader(url, keyspace), {"action": "remove", "node": node, "keyspace": keyspace})


@app.command()
def transfer(
    node: Annotated[int, typer.Argument(min=0, help="To whom; 0 for the most caught-up voter.")] = 0,
    url: Url = "",
    keyspace: Keyspace = "default",
) -> None:
    """Hand the leadership over."""
    _order(_leader(url, keyspace), {"action": "transfer", "node": node, "keyspace": keyspace})


def _order(leader: Seen, body: dict[str, Any], word: str = "") -> None:
    if not leader.admin:
        fail("member", f"node {leader.node} leads and has no admin port; start it with --admin HOST:PORT", 1)
    # A port that listens on 127.0.0.1 is another node's on another machine.
    found = ask(leader.admin, "/status")
    if found is None or found["node"] != leader.node:
        fail(
            "member",
            f"node {leader.node} leads, and its admin port {leader.admin} is not reached from here; run this "
            "on its machine, or start it with an --admin that others reach",
            1,
        )
    status, answer = order(leader.admin, "/members", body)
    if status != 200:
        fail("member", str(answer.get("error", answer)), 2 if status == 400 else 1)
    typer.echo(f"done: {word or body['action']} {body['node'] or ''}".rstrip())


def _leader(url: str, keyspace: str) -> Seen:
    """The node that says it leads; where nobody does, an election may be under way."""
    deadline = time.monotonic() + ELECTION_S
    while True:
        try:
            seen = survey(url)
        except ValueError as error:
            fail("member", str(error), 2)
        except NobodyAnswers as error:
            fail("member", str(error), 1)
        known = {name for each in seen for name in each.keyspaces}
        if keyspace not in known:
            fail("member", f"there is no keyspace {keyspace!r}; there are: {', '.join(sorted(known))}", 2)
        for each in seen:
            if each.keyspaces.get(keyspace, {}).get("leader") == each.node:
                return each
        if time.monotonic() > deadline:
            leaders = {each.keyspaces.get(keyspace, {}).get("leader") for each in seen}
            for each in seen:
                if each.node in leaders and not each.redis:
                    reason = f"node {each.node} is the leader, but the cluster has no Redis address for it"
                    fail("member", f"{reason}; name its address in --url", 1)
            fail("member", "the nodes that answer have no leader now; `comity status` says who is away", 1)
        time.sleep(0.1)
