"""`comity restore --before`: shows what a restore in place would replace, asks, and reports the result."""

import json
import sys
from collections.abc import Collection

import typer

from comity.backup.errors import format_time
from comity.cli.backup_options import exit_on_backup_error, progress_bar
from comity.cli.errors import fail
from comity.cli.progress import pluralize
from comity.ops.restore.undo import Part, Undo, plan_undo, quoted

SHOWN_KEYS = 10
"""The number of later writes of each kind that the preview names. `--json` has all of them."""


def restore_before(
    url: str,
    place: str,
    encryption_key: str,
    number: int,
    selected: Collection[int | str],
    *,
    partial: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Restore databases and keyspaces of the running cluster to just before an event."""
    with (
        exit_on_backup_error("restore", url),
        plan_undo(url, place, encryption_key, number, selected, progress_bar) as undo,
    ):
        typer.echo(_preview(undo), err=as_json)
        refusal = ""
        if not partial and any(part.gap for part in undo.parts):
            refusal = "not all of it can be restored; pass --partial to restore the rest"
        elif not (yes or (sys.stdin.isatty() and typer.confirm("Restore?", err=True))):
            refusal = "pass --yes to restore"
        else:
            undo.apply()
    is_restored = not refusal and all(part.is_restored for part in undo.parts)
    if as_json:
        parts = [_as_json(part) for part in undo.parts]
        typer.echo(
            json.dumps(
                {"restored": is_restored, "parts": parts, "notes": undo.notes, "changes": undo.changes}
            )
        )
    if refusal:
        fail("restore", f"nothing was changed: {refusal}", 1)
    typer.echo("\n".join([*undo.changes, *map(_result, undo.parts)]), err=as_json)
    if not is_restored:
        fail("restore", "the restore is incomplete", 1)
    typer.echo(f"restored to just before event {number}", err=as_json)


def _names(keys: Collection[bytes]) -> str:
    shown = ", ".join(repr(key[:80])[1:] for key in sorted(keys)[:SHOWN_KEYS])
    return shown + (f" and {len(keys) - SHOWN_KEYS:,} more" if len(keys) > SHOWN_KEYS else "")


def _preview(undo: Undo) -> str:
    event = undo.event
    lines = [f"event {event.number}: {event.command} by {event.user} at {format_time(event.at_ms)} UTC"]
    if undo.swaps_back:
        lines.append("the two databases will be swapped back")
    for part in undo.parts:
        if not part.is_in_backup:
            lines.append(f"{part.label}: CANNOT be restored: {part.gap}")
            continue
        lines.append(f"{part.label}: {pluralize(part.missing, 'missing key')} to restore")
        if part.replaced:
            lines.append(
                f"  {pluralize(len(part.replaced), 'later write')} to replace: {_names(part.replaced)}"
            )
        if part.deleted:
            lines.append(f"  {pluralize(len(part.deleted), 'later key')} to delete: {_names(part.deleted)}")
        for name, is_taken in part.indexes.items():
            lines.append(f"  {'later index to replace' if is_taken else 'index to restore'}: {quoted(name)}")
        lines += [f"  setting to restore: {name} {value}" for name, value in part.settings.items()]
        if part.gap:
            lines.append(f"  INCOMPLETE: {part.gap}")
    return "\n".join([*lines, *undo.notes])


def _result(part: Part) -> str:
    lines = [
        f"{part.label}: {pluralize(part.written, 'key')} changed" + (f"; {part.gap}" if part.gap else "")
    ]
    if part.skipped:
        lines.append(f"  written since the preview, and left alone: {_names(part.skipped)}")
    if part.differing:
        lines.append(f"  evicted, lost or written during the restore: {_names(part.differing)}")
    return "\n".join([*lines, *(f"  {warning}" for warning in (*part.warnings, *part.sibling_warnings))])


def _as_json(part: Part) -> dict[str, object]:
    keys = {
        "replace": part.replaced,
        "delete": part.deleted,
        "skipped": part.skipped,
        "differing": part.differing,
    }
    return {
        "name": part.label,
        "gap": part.gap,
        "missing": part.missing,
        "changed": part.written,
        **{
            name: [key.decode(errors="backslashreplace") for key in sorted(each)]
            for name, each in keys.items()
        },
    }
