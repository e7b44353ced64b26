"""`comity manual`: print a page of the manual, which is installed with comity."""

from __future__ import annotations

from typing import Annotated

import typer

from comity.cli.errors import exit_on_error
from comity.ops.errors import CommandError
from comity.ops.manual import matching_sections, pages, read, title


def manual(
    page: Annotated[str, typer.Argument(help="A page, or PAGE#SECTION.", show_default=False)] = "",
    search: Annotated[
        str,
        typer.Option(metavar="WORDS", help="List the sections that contain all words.", show_default=False),
    ] = "",
) -> None:
    """Print a page of the manual as Markdown. Without a page, list all pages.

    \b
    Example:
      comity manual operating/disaster-recovery | less
      comity manual operating/tls#renewal
      comity manual --search "disk space"
    """
    with exit_on_error("manual"):
        if page and search:
            raise CommandError("give a page or --search, not both", 2)
        if search:
            typer.echo("\n".join(matching_sections(search)))
        elif page:
            typer.echo(read(page).rstrip())
        else:
            files = pages()
            width = max(map(len, files))
            typer.echo("\n".join(f"{name:{width}}  {title(file)}" for name, file in files.items()))
