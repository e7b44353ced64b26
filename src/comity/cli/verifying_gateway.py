"""`comity serve --gateway --charter`: a gateway that verifies a quorum of signed replies instead of trusting
any single node or the metadata group.
"""

import asyncio
import contextlib
import os
import signal
import sys
from typing import Any

import typer
import uvloop

from comity.client.verifier import load_quorum, serve
from comity.server.config import is_externally_reachable, load
from comity.server.errors import SettingsError
from comity.server.listener import bind

CALL_TIMEOUT_S = 5.0


def run_verifying_gateway(
    config: str | None, flags: dict[str, Any], charter: str, key: str, stop_with_stdin: bool
) -> None:
    """Run the verifying gateway until SIGINT, SIGTERM or, with `stop_with_stdin`, the end of standard input.
    Raise `StartError` if it cannot start.
    """
    if not charter or not key:
        raise SettingsError("--charter and --client-key must be used together, and with --gateway")
    settings = load(config, flags)
    if is_externally_reachable(settings.redis) and not settings.insecure:
        raise SettingsError(
            "this gateway signs requests for any client that can reach it",
            "bind --redis to a loopback address",
        )
    try:
        quorum = load_quorum(charter, key, CALL_TIMEOUT_S, os.environ.get("COMITY_CA", ""))
    except (OSError, ValueError) as error:
        raise SettingsError(str(error)) from None
    listeners = bind(settings.redis, "redis", "--redis")

    async def main() -> None:
        loop, serving = asyncio.get_running_loop(), asyncio.create_task(serve(quorum, *listeners))
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, serving.cancel)
        if stop_with_stdin:
            loop.add_reader(sys.stdin, lambda: os.read(sys.stdin.fileno(), 4096) or serving.cancel())
        typer.echo(f"ready keyspace={quorum.charter.name} redis={settings.redis}")
        with contextlib.suppress(asyncio.CancelledError):
            await serving

    uvloop.run(main())
