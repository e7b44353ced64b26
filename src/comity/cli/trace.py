"""`comity trace`: run one Redis command and show its spans from all nodes."""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from secrets import token_hex
from typing import Annotated, Any

import redis
import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Url
from comity.ops.keyspace_status import addresses
from comity.ops.node_status import NoNodeReachableError
from comity.ops.redis_connection import connect, database_in

POLLS, POLL_S = 4, 0.25
"""How many times, and at what interval, to fetch the spans. Once is not enough: a node fetches its peers'
spans on demand, and some spans end after the reply.
"""
BAR_WIDTH = 36

Span = dict[str, Any]


def trace(
    command: Annotated[
        list[str],
        typer.Argument(help="The Redis command. Put -- before it if an argument starts with a hyphen."),
    ],
    url: Url = "",
    as_json: AsJson = False,
) -> None:
    """Run a Redis command and show its trace across all nodes.

    The command takes effect. Each span is timed by its own node's clock. Exits with status 1 if the
    command returns an error.

    \b
    Example:
        comity trace SET city Lisbon
    """
    name, spans, refused = token_hex(16), [], ""
    try:
        with closing(connect(next(iter(addresses(url).values())))) as client:
            client.response_callbacks.clear()
            if database := database_in(url):
                client.execute_command("SELECT", database)
            client.execute_command("COMITY.TRACE", f"00-{name}-{token_hex(8)}-01")
            try:
                client.execute_command(*command, NEVER_DECODE=True)
            except redis.ResponseError as error:
                refused = str(error)
            for _ in range(POLLS):
                time.sleep(POLL_S)
                spans = json.loads(client.execute_command("COMITY.SPANS", name))
    except ValueError as error:
        fail("trace", str(error), 2)
    except NoNodeReachableError as error:
        fail("trace", str(error), 1)
    except (redis.RedisError, OSError) as error:
        fail("trace", f"{error}; the command may have taken effect", 1)
    typer.echo(json.dumps(spans, indent=2) if as_json else "\n".join(waterfall(spans)))
    if refused:
        fail("trace", f"the command returned an error: {refused}", 1)


def waterfall(spans: Sequence[Span]) -> Iterator[str]:
    """Yield one line per span, indented below its parent."""
    if not spans:
        yield "no spans were recorded"
        return
    first_us = min(span["began_us"] for span in spans)
    whole_us = max(span["began_us"] + span["took_us"] for span in spans) - first_us + 1
    known = {span["span"] for span in spans}
    waiting = [("", span) for span in spans if span["parent"] not in known]
    yield f"{'span':24} node  time ms"
    while waiting:
        indent, span = waiting.pop(0)
        waiting[:0] = [(indent + "  ", each) for each in spans if each["parent"] == span["span"]]
        bar = " " * (BAR_WIDTH * (span["began_us"] - first_us) // whole_us)
        bar += "━" * max(1, BAR_WIDTH * span["took_us"] // whole_us)
        line = f"{indent + span['name']:24} {span['node']:4} {span['took_us'] / 1000:8.2f}"
        yield f"{line}  {bar} {span['failed']}".rstrip()
