"""`comity new`: create starter code for a protocol or a course exercise."""

import shlex
import sys
from importlib.resources import files
from pathlib import Path
from typing import Annotated

import typer

from comity.chaos.exit_codes import UNUSABLE
from comity.cli.errors import fail

app = typer.Typer(
    add_completion=False, help="Create starter files for a custom protocol or a course exercise."
)


@app.command()
def protocol(
    name: Annotated[str, typer.Argument(help="Name of the new replication mode, such as abd.")],
    registers: Annotated[
        bool,
        typer.Option("--registers/--log", help="Replicate each key independently, or through one log."),
    ] = False,
    out: Annotated[Path, typer.Option(help="Output directory.")] = Path(),
) -> None:
    """Create a working protocol in NAME.py and its tests in test_NAME.py.

    Existing files are never overwritten.

    \b
    Example:
      comity new protocol relay
    """
    from comity.protocols.plugins import UnusableProtocol, check_name

    try:
        check_name(name)
    except UnusableProtocol as error:
        fail("new protocol", str(error), UNUSABLE)
    if name in (*sys.stdlib_module_names, "comity"):
        fail("new protocol", f"{name}.py would shadow the module {name}; choose another name", UNUSABLE)
    core, tests = out / f"{name}.py", out / f"test_{name}.py"
    skeletons = {core: "registers.py" if registers else "log.py", tests: "tests.py"}
    try:
        if taken := [path for path in skeletons if path.exists()]:
            fail("new protocol", f"{taken[0]} already exists; choose another name or pass --out", UNUSABLE)
        out.mkdir(parents=True, exist_ok=True)
        for path, skeleton in skeletons.items():
            text = (files("comity.learn.skeletons") / skeleton).read_text()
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


@app.command("exercise")
def sheet(
    name: Annotated[str, typer.Argument(help="Exercise number (1 to 8) or name, such as clocks.")],
    out: Annotated[Path, typer.Option(help="Output directory.")] = Path(),
) -> None:
    """Create the starter file for a course exercise.

    Existing files are never overwritten.

    \b
    Example:
      comity new exercise clocks
    """
    from comity.learn.course.exercises import exercise_named

    try:
        name = exercise_named(name)
        path = out / f"{name}.py"
        out.mkdir(parents=True, exist_ok=True)
        with path.open("x") as file:
            file.write((files("comity.learn.course.skeletons") / path.name).read_text())
    except ValueError as error:
        fail("new exercise", str(error), UNUSABLE)
    except OSError as error:
        fail("new exercise", f"{error.filename or out}: {error.strerror}; choose another --out", UNUSABLE)
    typer.echo(f"wrote {path}. Complete it, then run:\n  comity grade {name} {shlex.quote(str(path))}")
