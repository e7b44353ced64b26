"""Describes the result of an import, for people and as JSON."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from comity.ops.transfer.report import NO_DATABASE, ImportReport, Rejection

MAX_JSON_REJECTIONS = 1000
"""The number of rejections that the JSON result lists. Standard error lists all of them."""


def report_fields(report: ImportReport, seconds: float, dry_run: bool) -> dict[str, Any]:
    """Return the JSON result."""
    listed = list(map(rejection_fields, islice(report.rejections(), MAX_JSON_REJECTIONS)))
    counts = {"refused": report.rejected_count, "different": len(report.different)}
    result: dict[str, Any] = {
        "keys": report.keys,
        "seconds": round(seconds, 1),
        **counts,
        "changing": report.changing,
    }
    skipped = sorted(report.skipped_databases)
    result["left_behind"] = report.left_behind
    return {**result, "dry_run": dry_run, "skipped_databases": skipped, "rejected": listed}


def rejection_fields(rejection: Rejection) -> dict[str, Any]:
    """Return a rejection for a JSON result."""
    number, key, reason = rejection
    return {"database": None if number == NO_DATABASE else number, "key": decode_key(key), "reason": reason}


def rejection_line(rejection: Rejection) -> str:
    """Return a rejection as a line of text."""
    return f"rejected: {key_label(rejection.database, rejection.key)}: {rejection.reason}"


def has_all_arrived(report: ImportReport, database: int | None) -> bool:
    """Return whether to exit with 0. `database` is the source's, if the operator named one."""
    # A number in --url alone selects no source database, so a skipped one is missing data.
    has_left_out = database is None and bool(report.skipped_databases or report.unlisted_databases)
    return report.is_complete and not has_left_out


def problem_lines(report: ImportReport) -> Iterator[str]:
    """Yield a line for everything that did not arrive, or may not have."""
    yield from map(rejection_line, report.rejections())
    for number, key in report.different:
        yield f"differs from the source: {key_label(number, key)}"
    if report.skipped_databases:
        numbers = ", ".join(map(str, sorted(report.skipped_databases)))
        yield (
            f"skipped the keys in other databases ({numbers}); name no database to import all, "
            "or select one with --database"
        )
    if report.unlisted_databases:
        yield (
            f"other databases may have keys, because {report.unlisted_databases}; permit INFO, or select "
            "one with --database"
        )
    if report.changing:
        advice = "stop the writers and import again with --overwrite"
        yield f"{report.changing:,} keys changed during the last pass; {advice}"
    if features := " or ".join(report.unlisted_search_features):
        yield f"warning: imported search indexes lack {features}; the source cannot say whether it uses any"


def left_behind_lines(descriptions: Iterable[str]) -> list[str]:
    """Return a line for each user, setting or module that the operator may have to set up."""
    return [f"not copied: {each}" for each in descriptions]


def decode_key(key: bytes) -> str:
    """Return a key as text, with escapes for what is not UTF-8."""
    return key.decode("utf-8", "backslashreplace")


def key_label(database: int, key: bytes) -> str:
    """Return a key for one line of output, with control characters escaped."""
    text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in decode_key(key))
    return f"{text} (database {database})" if database > 0 else text
