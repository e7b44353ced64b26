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

app = typer.Typer(add_completion=False, help="Write a protocol of your own to begin with.")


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
