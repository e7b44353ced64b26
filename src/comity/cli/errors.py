"""Turns errors into a line on standard error and an exit code."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import typer

from comity.formats.escaping import one_line
from comity.ops.errors import CommandError
from comity.ops.redis_connection import execute
from comity.parsing.scalars import InvalidValueError


def warn_of_lost_quorum(command: str, report: str) -> None:
    """Print a node's report that the quorum is lost, and what to do, unless the report is empty."""
    if report:
        from comity.node.status.quorum import REMEDY

        for line in (f"comity {command}: {report}", *REMEDY.split("; ")):
            typer.secho(line, fg="red", err=True)


def fail(command: str, message: str, code: int) -> NoReturn:
    """Print the message to standard error and exit with `code`, by convention 1 for a failed operation and 2
    for invalid input.
    """
    lines = f"comity {command}: {message}".split("\n")
    typer.echo("\n".join(map(one_line, lines)), err=True)
    raise typer.Exit(code)


@contextmanager
def exit_on_error(command: str) -> Iterator[None]:
    """Report a `CommandError` as a failure of the named command."""
    try:
        yield
    except CommandError as error:
        fail(command, str(error), error.exit_code)


@contextmanager
def exit_on_invalid_value(command: str, option: str) -> Iterator[None]:
    """Report an `InvalidValueError` as invalid input for an option of the named command."""
    try:
        yield
    except InvalidValueError as error:
        fail(command, error.about(option), 2)


def execute_or_exit(command: str, url: str, *args: str) -> Any:
    """Send a Redis command to the cluster and return the reply. On an error, report it and exit."""
    with exit_on_error(command):
        return execute(url, *args)
