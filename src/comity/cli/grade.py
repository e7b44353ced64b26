"""`comity grade`: grade a solution to a course exercise."""

import hashlib
import json
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import typer

from comity import __version__
from comity.chaos.exit_codes import BROKEN, HELD, UNDECIDED, UNUSABLE, worst
from comity.cli.errors import fail
from comity.cli.options import AsJson
from comity.cli.value_options import duration_option
from comity.learn.course import grading
from comity.learn.course.exercises import EXERCISES, exercise_named
from comity.learn.course.picture import draw, format_steps
from comity.learn.course.sandboxes import Sandboxes
from comity.parsing import read_utf8

EXIT_CODE_BY_VERDICT = {"passed": HELD, "failed": BROKEN, "undecided": UNDECIDED}
MAX_SOLUTION_BYTES = 200_000


def grade(
    sheet: Annotated[
        str, typer.Argument(metavar="exercise", help=f"Exercise number or name: {', '.join(EXERCISES)}.")
    ],
    solution: Annotated[
        Path | None, typer.Argument(help="Solution file. Default: the exercise name plus .py.")
    ] = None,
    task: Annotated[str, typer.Option(help="Grade only this task.")] = "",
    seed: Annotated[
        int, typer.Option(min=0, help="Random seed. Use a secret seed to grade submissions.")
    ] = 0,
    effort: Annotated[int, typer.Option(min=1, help="Multiplier for the number of runs.")] = 1,
    timeout: Annotated[
        int,
        duration_option(
            "Time limit in seconds. Unfinished tasks are reported as undecided.",
            least=1,
            most=86400,
            whole=True,
        ),
    ] = 300,
    out: Annotated[Path, typer.Option(help="Directory for diagrams of failed tasks.")] = Path("comity-grade"),
    as_json: AsJson = False,
) -> None:
    """Grade a solution to a course exercise.

    Create the starter file with `comity new exercise`.

    Exit codes: 0 if all tasks passed, 1 if a task failed, 2 for an invalid option or file, 3 on timeout.

    \b
    Example:
      comity grade clocks
      comity grade paxos submission.py --seed 7 --json
    """
    try:
        sheet = exercise_named(sheet)
    except ValueError as error:
        fail("grade", str(error), UNUSABLE)
    if not (tasks := [each for each in EXERCISES[sheet] if task in ("", each.name)]):
        names = ", ".join(each.name for each in EXERCISES[sheet])
        fail("grade", f"exercise {sheet} has no task {task!r}; choose from {names}", UNUSABLE)
    source = _read_solution(sheet, solution or Path(f"{sheet}.py"))
    results: list[dict[str, Any]] = []
    with closing(Sandboxes(source, timeout)) as seats:
        for each in tasks:
            result = _task_report(sheet, grading.grade(each, seats, seed, effort), out)
            if not as_json:
                _print_result(result, with_steps=not any(earlier["steps"] for earlier in results))
            results.append(result)
    code = worst(EXIT_CODE_BY_VERDICT[result["verdict"]] for result in results)
    points = sum(result["verdict"] == "passed" for result in results)
    report = {
        "format": 1,
        "comity": __version__,
        "sheet": sheet,
        "sha256": hashlib.sha256(source).hexdigest(),
        "seed": seed,
        "effort": effort,
        "verdict": next(verdict for verdict in EXIT_CODE_BY_VERDICT if EXIT_CODE_BY_VERDICT[verdict] == code),
        "points": points,
        "possible": len(tasks),
        "tasks": results,
    }
    typer.echo(json.dumps(report, indent=2) if as_json else f"{sheet}: {points} of {len(tasks)} tasks passed")
    raise typer.Exit(code)


def _read_solution(sheet: str, path: Path) -> bytes:
    try:
        if not path.is_file():
            fail("grade", f"file {path} not found; create it with `comity new exercise {sheet}`", UNUSABLE)
        if path.stat().st_size > MAX_SOLUTION_BYTES:
            fail("grade", f"{path} exceeds the size limit of {MAX_SOLUTION_BYTES:,} bytes", UNUSABLE)
        # Python source may declare another encoding.
        return read_utf8(path, MAX_SOLUTION_BYTES, allow_binary=True)
    except OSError as error:
        fail("grade", f"cannot read {path}: {error.strerror}", UNUSABLE)


def _task_report(sheet: str, graded: grading.Grade, out: Path) -> dict[str, Any]:
    """Return one task's report entry. Delete the task's old diagram, and write a new one if the task failed.
    A write error does not affect the grade.
    """
    path, picture = out / f"{sheet}-{graded.task.name}.svg", None
    try:
        path.unlink(missing_ok=True)
        if graded.verdict == "failed":
            out.mkdir(parents=True, exist_ok=True)
            path.write_text(draw(sheet, graded), encoding="utf-8")
            picture = str(path)
    except OSError as error:
        typer.echo(f"comity grade: cannot write {path}: {error.strerror}; choose another --out", err=True)
    return {**graded._asdict(), "task": graded.task.name, "steps": format_steps(graded), "picture": picture}


def _print_result(result: dict[str, Any], with_steps: bool) -> None:
    """Print a task's verdict. `with_steps` also prints the steps of its failing run."""
    if result["verdict"] == "passed":
        typer.echo("passed  {task}: {runs} runs".format_map(result))
        return
    typer.echo("{verdict}  {task}, in run {runs}: {rule}: {why}".format_map(result))
    for line in result["steps"] if with_steps else ():
        typer.echo(f"      {line}")
    if result["steps"] and not with_steps:
        typer.echo(f"        run with --task {result['task']} to see the steps")
    if result["picture"]:
        typer.echo(f"        diagram: {result['picture']}")
