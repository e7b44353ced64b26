"""`comity bench`: measure the throughput and latency of a server."""

import json
from typing import Annotated, Any

import typer

from comity.cli.errors import fail
from comity.cli.options import AsJson, Url
from comity.cli.value_options import size_option
from comity.ops.bench import TESTS, BenchResult, LoadGenerator
from comity.ops.errors import CommandError
from comity.ops.redis_connection import database_in, reject_connection_options, serving_address


def bench(
    url: Url = "",
    tests: Annotated[str, typer.Option(help="Commands to measure: set, get, incr, mset, ping.")] = "set,get",
    clients: Annotated[int, typer.Option(min=1, help="Number of connections.")] = 64,
    pipeline: Annotated[int, typer.Option(min=1, help="Requests in flight on each connection.")] = 1,
    requests: Annotated[int, typer.Option(min=1, help="Number of requests per test.")] = 50_000,
    size: Annotated[int, size_option("Value size in bytes.", least=0)] = 256,
    keys: Annotated[int, typer.Option(min=1, help="Number of distinct keys, chosen at random.")] = 10_000,
    as_json: AsJson = False,
) -> None:
    """Generate load on a Redis port and report throughput and latency.

    Works with any server that speaks the Redis protocol. Uses one of the nodes in --url. Uses only keys
    named bench:RUN:N, where RUN is random, and deletes them at the end. So `get` finds values only after
    `set` in the same run.

    Exits with code 1 if any request returned an error, and 2 if the server is unreachable.

    \b
    Example:
      comity bench --tests set,get --clients 64 --pipeline 16
    """
    import uvloop

    chosen = [name.strip().lower() for name in tests.split(",") if name.strip()]
    for name in chosen:
        if name not in TESTS:
            raise typer.BadParameter(f"unknown test {name!r}; choose from {', '.join(TESTS)}")
    try:
        reject_connection_options(url)
        if database := database_in(url):
            raise ValueError(f"the benchmark runs in database 0; remove '/{database}' from --url")
        host, _, port = serving_address(url).rpartition(":")
    except (ValueError, CommandError) as error:
        fail("bench", str(error), 2)
    load = LoadGenerator(host.strip("[]"), int(port), clients, pipeline, size, keys)
    try:
        measured = [uvloop.run(load.run(name, requests)) for name in chosen]
    except OSError as error:
        fail("bench", f"{host}:{port}: {str(error) or 'no answer'}", 2)
    finally:
        if not uvloop.run(load.delete_keys()):
            typer.echo(f"comity bench: could not delete the keys {load.prefix}*; some may be left", err=True)
    if as_json:
        typer.echo(json.dumps([_to_json(one) for one in measured], indent=2))
    else:
        _print_results(measured)
    raise typer.Exit(1 if any(one.errors for one in measured) else 0)


def _to_json(one: BenchResult) -> dict[str, Any]:
    return {
        "test": one.test,
        "requests": one.requests,
        "errors": one.errors,
        "per_second": round(one.per_second, 1),
        "p50_ms": round(one.p50_ms, 3),
        "p95_ms": round(one.p95_ms, 3),
        "p99_ms": round(one.p99_ms, 3),
        "worst_ms": round(one.worst_ms, 3),
    }


def _print_results(measured: list[BenchResult]) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table("test", "ops/s", "p50 ms", "p95 ms", "p99 ms", "max ms", "requests", "errors")
    for one in measured:
        latencies = (one.p50_ms, one.p95_ms, one.p99_ms, one.worst_ms)
        table.add_row(
            one.test.upper(),
            f"{one.per_second:,.0f}",
            *(f"{latency:.2f}" for latency in latencies),
            f"{one.requests:,}",
            f"{one.errors:,}",
        )
    Console(highlight=False).print(table)
