"""`comity manual`: print a page of the manual, which is installed with comity."""

from textwrap import fill, indent
from typing import Annotated

import typer

from comity.cli.errors import exit_on_error
from comity.ops.errors import CommandError
from comity.ops.manual import pages, read, title
from comity.ops.manual_search import best_sections


def manual(
    page: Annotated[str, typer.Argument(help="A page, or PAGE#SECTION.", show_default=False)] = "",
    search: Annotated[
        str,
        typer.Option(
            metavar="WORDS", help="Find the sections that best match words or a question.", show_default=False
        ),
    ] = "",
) -> None:
    """Print a page of the manual as Markdown. Without a page, list all pages.

    \b
    Example:
      comity manual operating/disaster-recovery | less
      comity manual operating/tls#renewal
      comity manual --search "How much disk space does a restore need?"
    """
    with exit_on_error("manual"):
        if page and search:
            raise CommandError("give a page or --search, not both", 2)
        if search:
            hits = best_sections(search)
            typer.echo(
                "\n".join(f"{each.reference}\n{indent(fill(each.excerpt, 96), '    ')}" for each in hits)
            )
        elif page:
            typer.echo(read(page).rstrip())
        else:
            files = pages()
            width = max(map(len, files))
            typer.echo("\n".join(f"{name:{width}}  {title(file)}" for name, file in files.items()))
