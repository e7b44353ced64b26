"""Runs a command about users or tokens, and names the nodes that have missed a revocation."""

from contextlib import suppress
from typing import Any

import typer

from comity.cli.errors import exit_on_error
from comity.observe.status import decode_status
from comity.ops.redis_connection import one_node


def execute_and_warn(command: str, url: str, *args: str) -> Any:
    """Like `execute_or_exit`, but also warn of each node whose users are out of date."""
    import redis

    outdated: list[int] = []
    with exit_on_error(command), one_node(url) as call:
        reply = call(*args)
        # On the same connection, because the command may have changed this user's own password.
        with suppress(redis.RedisError, OSError):
            outdated = decode_status(call("COMITY.STATUS")).outdated_users
    for node in outdated:
        from comity.node.runtime.alert_rules import USERS_OUTDATED_TEXT

        typer.echo(f"warning: node {node} {USERS_OUTDATED_TEXT}. Reconnect it, or stop it", err=True)
    return reply
