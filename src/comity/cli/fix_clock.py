"""`comity fix-clock`: restore key expiration after the clocks of all nodes were set too far ahead."""

from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.cli.options import Url
from comity.cli.value_options import duration_option
from comity.observe.cluster_view import decode_cluster
from comity.ops.node_status import NoNodeReachableError, query_members
from comity.ops.redis_connection import connect
from comity.system.polling import attempts

app = typer.Typer(add_completion=False)

COMMAND = "fix-clock"
TIMEOUT_S = 30
POLL_S = 0.2

ShortTtl = Annotated[
    int,
    duration_option(
        "Keys with at most this much time left keep their TTL. The others keep their expiry time.",
        least=0,
        most=10**9,
        whole=True,
    ),
]


@app.command()
def fix_clock(url: Url = "", short_ttl: ShortTtl = 3600) -> None:
    """Restore key expiration after the clocks of all nodes were set too far ahead.

    Resets the time of every replicated log that is ahead of the node clocks. Correct the system clocks
    first. Exits with code 1 if a log is still ahead or a node is unreachable.

    \b
    Example:
      comity fix-clock
    """
    try:
        seen = query_members(url)
    except ValueError as error:
        fail(COMMAND, str(error), 2)
    except NoNodeReachableError as error:
        fail(COMMAND, str(error), 1)
    addresses = [each.redis for each in seen if each.status is not None]
    found: dict[str, int] = {}
    for _ in attempts(TIMEOUT_S, POLL_S):
        if not (ahead := _reset_log_times(addresses, short_ttl)):
            break
        found = ahead | found
    else:
        fail(COMMAND, f"still ahead: {', '.join(sorted(ahead))}; see `comity doctor`", 1)
    for name, ahead_ms in sorted(found.items()):
        typer.echo(f"{name}: set back by {ahead_ms // 1000:,} s")
    if missing := [str(each.node) for each in seen if each.status is None]:
        steps = "follow the advice of `comity status`, and run this command again"
        fail(COMMAND, f"node {', '.join(missing)} is unreachable; {steps}", 1)
    typer.echo("no log is ahead of the clocks")


def _reset_log_times(addresses: list[str], short_ttl_s: int) -> dict[str, int]:
    """Ask each node to set back the time, used for key expiration, of the replicated logs that it leads.
    Return how many milliseconds each log's time was ahead of the clocks before that.
    """
    import redis

    found: dict[str, int] = {}
    for address in addresses:
        try:
            with connect(address) as client:
                ahead = decode_cluster(client.execute_command("COMITY.CLUSTER")).logs_ahead_ms
                if ahead:
                    client.execute_command("COMITY.RESETCLOCK", short_ttl_s)
        except (redis.RedisError, OSError) as error:
            fail(COMMAND, f"{address}: {error}", 1)
        found |= ahead
    return found
