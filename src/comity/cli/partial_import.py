"""Tells what an import that was cut off has left unfinished."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from comity.ops.transfer.target import Target


def name_unfinished(keys: Iterable[tuple[int, bytes]]) -> None:
    """Print a line for each database and key."""
    for database, key in keys:
        typer.echo(f"{repr(key)[1:]} in database {database} may hold only part of its value", err=True)


@contextmanager
def noting_partial_import(target: Target) -> Iterator[None]:
    """Say so if an error or a signal ends an import that has begun to write."""
    try:
        yield
    except BaseException:
        name_unfinished(target.unfinished.listed())
        if target.may_have_written:
            typer.echo("the data is partly imported; import again", err=True)
        raise
