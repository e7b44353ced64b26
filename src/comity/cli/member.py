"""`comity member`: change the membership and transfer leadership, through the leader's admin port."""

from __future__ import annotations

import json
import time
from typing import Annotated, Any

import typer

from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import AsJson, Keyspace, Url
from comity.observe.tables import format_table
from comity.ops.admin_http import ask, post_json
from comity.ops.login import current
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_members

ELECTION_WAIT_S = 3.0
COLUMNS = ("node", "role", "health", "peer", "redis", "admin")
ROLES = {"learners": "learner", "outgoing": "voter", "voters": "voter"}
"""The role to display for each node set of a membership. Outgoing nodes vote until a change completes."""

app = typer.Typer(add_completion=False, help="List, add or remove members, or transfer leadership.")

NodeNumber = Annotated[int, typer.Argument(min=1, help="The node ID.")]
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
        members = _members(query_members(url))
    except ValueError as error:
        fail("member", str(error), 2)
    except NoNodeReachableError as error:
        fail("member", str(error), 1)
    if as_json:
        typer.echo(json.dumps(members, indent=1))
        return
    rows = [[each[column] or "-" for column in COLUMNS] for each in members]
    typer.echo("\n".join(format_table([COLUMNS, *rows])))


def _members(seen: list[NodeStatus]) -> list[dict[str, Any]]:
    """Return the membership according to the most up-to-date node that responded."""

    def freshness(each: NodeStatus) -> tuple[int, bool, int]:
        """Rank a node by its view of the metadata group: term, whether it leads, and applied index."""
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
        each, addresses = by_node.get(node, NodeStatus(node, "", None)), source.addresses.get(node, {})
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
    """Add a node as a learner (non-voting member).

    The learner receives the log but does not vote until you promote it. On a TLS cluster, this command
    prints the join token for the new node.

    \b
    Example:
      comity member add 4 10.0.0.4:6479 10.0.0.4:6379
    """
    leader = _leader(url, keyspace)
    known = leader.addresses.get(node)
    if known is not None:
        fail(
            "member",
            f"node {node} is already a member, at {known['peer']}; choose another ID for a new "
            "node, or change its address with `comity member update`",
            1,
        )
    invitation = (
        execute_or_exit("member", url, "COMITY.TOKEN", "INVITE", str(node)) if current().secure else ""
    )
    body = {"action": "add", "node": node, "peer": peer, "redis": redis, "keyspace": keyspace}
    _send_change(leader, body, f"node {node} was added as a learner")
    if not redis:
        typer.echo(
            f"note: node {node} has no Redis address, so tools and clients cannot discover it; "
            f"set one with `comity member update {node} {peer} HOST:PORT`",
            err=True,
        )
    if invitation:
        typer.echo(_start_hint(leader, node, peer, redis, invitation))


def _start_hint(leader: NodeStatus, node: int, peer: str, redis: str, token: str) -> str:
    """Return the `comity serve` commands that start a new member, with and without a settings file."""
    members = ",".join(f"{each}={at['peer']}" for each, at in sorted(leader.addresses.items()))
    listen = f"--peer {peer}" + (f" --redis {redis}" if redis else "")
    return (
        f"start it with: comity serve --node {node} --joining --join-token {token} --members {members} "
        f"{listen} --data DIR --secrets DIR\n"
        f"or, with those settings in a file: comity serve --config FILE --joining --join-token {token}"
    )


@app.command("update")
def move(node: NodeNumber, peer: Peer, redis: Redis, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Change the addresses of a member. The node keeps its ID and data.

    \b
    Example:
      comity member update 2 10.0.0.9:6479 10.0.0.9:6379
    """
    leader = _leader(url, keyspace)
    if node not in leader.addresses:
        fail("member", f"node {node} is not a member; add it with `comity member add`", 1)
    _send_change(
        leader,
        {"action": "add", "node": node, "peer": peer, "redis": redis, "keyspace": keyspace},
        f"the addresses of node {node} were updated",
    )


@app.command()
def promote(node: NodeNumber, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Promote a learner that has caught up to a voter.

    \b
    Example:
      comity member promote 4
    """
    _send_change(
        _leader(url, keyspace),
        {"action": "promote", "node": node, "keyspace": keyspace},
        f"node {node} was promoted to a voter",
    )


@app.command()
def remove(node: NodeNumber, url: Url = "", keyspace: Keyspace = "default") -> None:
    """Remove a member from the cluster. Do not reuse its node ID.

    \b
    Example:
      comity member remove 2
    """
    _send_change(
        _leader(url, keyspace),
        {"action": "remove", "node": node, "keyspace": keyspace},
        f"node {node} was removed",
    )


@app.command()
def transfer(
    node: Annotated[
        int, typer.Argument(min=0, help="ID of the new leader; 0 picks the most up-to-date voter.")
    ] = 0,
    url: Url = "",
    keyspace: Keyspace = "default",
) -> None:
    """Transfer leadership to another voter.

    \b
    Example:
      comity member transfer 3
    """
    target = f"node {node}" if node else "another voter"
    _send_change(
        _leader(url, keyspace),
        {"action": "transfer", "node": node, "keyspace": keyspace},
        f"leadership was transferred to {target}",
    )


def _send_change(leader: NodeStatus, body: dict[str, Any], success: str) -> None:
    """Send a membership change to the leader's admin port, and print `success` once it is done."""
    if not leader.admin:
        fail(
            "member",
            f"the leader, node {leader.node}, has no admin port; restart it with --admin HOST:PORT",
            1,
        )
    # Check the node ID: if the leader is remote, its loopback address reaches a different node here.
    found = ask(leader.admin, "/status")
    if found is None or found["node"] != leader.node:
        fail(
            "member",
            f"cannot reach the admin port {leader.admin} of the leader, node {leader.node}; run "
            "this command on its machine, or restart it with a reachable --admin address",
            1,
        )
    status, answer = post_json(leader.admin, "/members", body)
    if status != 200:
        fail("member", str(answer.get("error", answer)), 2 if status == 400 else 1)
    typer.echo(success)


def _leader(url: str, keyspace: str) -> NodeStatus:
    """Return the status of the keyspace's leader, retrying for `ELECTION_WAIT_S` in case an election is
    running.
    """
    deadline = time.monotonic() + ELECTION_WAIT_S
    while True:
        try:
            seen = query_members(url)
        except ValueError as error:
            fail("member", str(error), 2)
        except NoNodeReachableError as error:
            fail("member", str(error), 1)
        known = {name for each in seen for name in each.keyspaces}
        if keyspace not in known:
            fail(
                "member", f"unknown keyspace {keyspace!r}; available keyspaces: {', '.join(sorted(known))}", 2
            )
        for each in seen:
            if each.keyspaces.get(keyspace, {}).get("leader") == each.node:
                return each
        if time.monotonic() > deadline:
            leaders = {each.keyspaces.get(keyspace, {}).get("leader") for each in seen}
            for each in seen:
                if each.node in leaders and not each.redis:
                    reason = f"node {each.node} is the leader, but the cluster has no Redis address for it"
                    fail("member", f"{reason}; pass its address in --url", 1)
            fail(
                "member",
                "the reachable nodes have no leader; nothing was changed; run `comity status` to see "
                "which nodes are down",
                1,
            )
        time.sleep(0.1)
