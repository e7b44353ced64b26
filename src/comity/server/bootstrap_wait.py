"""Delays the first client commands of a new node until it has met the other initial members.

A node can detect that a member lost its disk only if it has recorded that member's data directory before.
Members start a moment apart, so two of them could otherwise acknowledge writes, and one of the two could
crash, before it has ever heard from the third. The wait is bounded, so a member can still join late.
"""

from __future__ import annotations

import asyncio

from comity.node.host import Host

TIMEOUT_S = 3.0
POLL_S = 0.005


def hold_until_members_are_known(host: Host) -> asyncio.Task[None] | None:
    """Make a new node answer `LOADING` until it has met the other initial members, or a timeout passes.

    Return the task that ends the wait, or None if this node need not wait.
    """
    config = host.peers.config
    members = {member.node for member in config.members}
    if config.joining or not config.directory or host.wal.directories or len(members) < 2:
        return None
    host.begin_bootstrap()
    return asyncio.get_running_loop().create_task(_release(host, members))


async def _release(host: Host, members: set[int]) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + TIMEOUT_S
    while not members <= host.peers.formats_by_node.keys() and loop.time() < deadline:
        await asyncio.sleep(POLL_S)
    host.end_bootstrap()
