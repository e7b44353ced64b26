"""`comity new`: something that runs, to begin with."""

from __future__ import annotations

import shlex
import sys
from importlib.resources import files
from pathlib import Path
from typing import Annotated

import typer

from comity.console.exits import UNUSABLE
from comity.console.port import fail

app = typer.Typer(add_completion=False, help="Begin a protocol of your own, or a sheet of the course.")


@app.command()
def protocol(
    name: Annotated[str, typer.Argument(help="What keyspaces will call it, such as abd.")],
    registers: Annotated[
        bool,
        typer.Option("--registers/--log", help="Whether it replicates each key on its own, or one log."),
    ] = False,
    out: Annotated[Path, typer.Option(help="Where the files go.")] = Path(),
) -> None:
    """Write NAME.py, a small protocol that works, and test_NAME.py. No file is overwritten."""
    from comity.protocols.outside import UnusableProtocol, check_name

    try:
        check_name(name)
    except UnusableProtocol as error:
        fail("new protocol", str(error), UNUSABLE)
    if name in (*sys.stdlib_module_names, "comity"):
        fail("new protocol", f"{name}.py would hide the module {name}: choose another name", UNUSABLE)
    core, tests = out / f"{name}.py", out / f"test_{name}.py"
    skeletons = {core: "registers.py" if registers else "log.py", tests: "tests.py"}
    try:
        if taken := [path for path in skeletons if path.exists()]:
            fail("new protocol", f"{taken[0]} is there already: choose another name, or --out", UNUSABLE)
        out.mkdir(parents=True, exist_ok=True)
        for path, skeleton in skeletons.items():
            text = (files("comity.console.skeletons") / skeleton).read_text()
            with path.open("x") as file:
                file.write(text.replace("skeleton", name))
    except OSError as error:
        fail("new protocol", f"{error.filename or out}: {error.strerror}", UNUSABLE)
    source = shlex.quote(str(core))
    typer.echo(
        f"wrote {core} and {tests}. Try:\n"
        f"  comity simulate --protocol {source} --seeds 10\n"
        f"  comity simulate --protocol {source} --mutants\n"
        f"  pytest {shlex.quote(str(tests))}\n"
        f"  comity up --protocol {source} --keyspace mine={name}"
    )


@app.command()
def sheet(
    name: Annotated[str, typer.Argument(help="Its number, 1 to 8, or its name, such as clocks.")],
    out: Annotated[Path, typer.Option(help="Where the file goes.")] = Path(),
) -> None:
    """Write the skeleton of a sheet of the course. No file is overwritten."""
    from comity.course.sheets import sheet_named

    try:
        name = sheet_named(name)
        path = out / f"{name}.py"
        out.mkdir(parents=True, exist_ok=True)
        with path.open("x") as file:
            file.write((files("comity.course.skeletons") / path.name).read_text())
    except ValueError as error:
        fail("new sheet", str(error), UNUSABLE)
    except OSError as error:
        fail("new sheet", f"{error.filename or out}: {error.strerror}; choose another --out", UNUSABLE)
    typer.echo(f"wrote {path}. Fill it in, and try:\n  comity grade {name} {shlex.quote(str(path))}")
