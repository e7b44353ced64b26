"""`comity changes`: print a keyspace's change feed as JSON lines."""

import base64
import io
import json
import os
import select
import sys
from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import redis
import typer

from comity.changes import BadCursorError, Change, Page
from comity.cli.errors import execute_or_exit, fail
from comity.cli.options import Url
from comity.client import Client
from comity.ops.login import current
from comity.ops.redis_connection import database_in, explain_error, resolve_url
from comity.parsing.files import MAX_SETTINGS_BYTES, read_text
from comity.system.files import replace_file, sync_if_possible


class Start(StrEnum):
    """Where to start without a cursor."""

    NOW = "now"
    OLDEST = "oldest"
    CONTENTS = "contents"


def changes(
    keyspace: Annotated[
        str | None,
        typer.Argument(help="Keyspace name or database number.", show_default="the database in --url"),
    ] = None,
    url: Url = "",
    prefix: Annotated[str, typer.Option(help="Only keys that start with this text.")] = "",
    start: Annotated[
        Start,
        typer.Option(help="Without a cursor: start now, at the oldest retained change, or with every key."),
    ] = Start.NOW,
    cursor_file: Annotated[
        Path | None, typer.Option(help="Continue from the cursor in this file, and keep it up to date.")
    ] = None,
    follow: Annotated[
        bool, typer.Option(help="Wait for changes forever, or exit after a second without any.")
    ] = True,
) -> None:
    """Print every change to a keyspace as a line of JSON. Its change feed must be on.

    Data that is not UTF-8 is printed as key_base64, value_base64 or range_base64. The cursor is saved after
    the lines are printed, so a restart may repeat the last lines but skips none.

    \b
    Example:
      comity config set orders:comity-changes yes
      comity changes orders --start contents --cursor-file orders.cursor
    """
    cursor = None if cursor_file is None else _load_cursor(cursor_file)
    execute_or_exit("changes", url, "PING")  # The iterator would retry a wrong address for ever.
    nodes, login = resolve_url(url), current()
    options = login.connection_options | login.for_redis
    with Client(nodes=nodes, db=database_in(url), **options) as client:
        try:
            pages = client.changes(keyspace, cursor, start=start.value, prefix=os.fsencode(prefix))
            _print_pages(pages, cursor_file, cursor, follow)
        except ValueError as error:
            fail("changes", str(error), 2)
        except BadCursorError as error:
            remove = f"remove {cursor_file} and " if cursor_file else ""
            fail("changes", f"{error.reason}; {remove}start again with --start contents", 1)
        except redis.RedisError as error:
            fail("changes", explain_error(error), 2)
        except BrokenPipeError:
            # Without this, Python would try to flush again at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        except OSError as error:
            fail("changes", f"cannot write the changes: {error.strerror}", 1)


def _print_pages(pages: Iterable[Page], cursor_file: Path | None, saved: str | None, follow: bool) -> None:
    for page in pages:
        sys.stdout.write("".join(json.dumps(_json_fields(change)) + "\n" for change in page.changes))
        sys.stdout.flush()
        if cursor_file is not None and page.cursor != saved:
            with suppress(io.UnsupportedOperation):
                sync_if_possible(sys.stdout.fileno())  # A power cut must not keep the cursor but lose lines.
            try:
                replace_file(cursor_file, f"{page.cursor}\n".encode())
            except OSError as error:
                fail("changes", f"cannot save the cursor in {cursor_file}: {error.strerror}", 1)
            saved = page.cursor
        if page.is_idle and (not follow or _is_output_closed()):
            return


def _is_output_closed() -> bool:
    """Return whether the output is a pipe whose reader has gone. An idle feed has no write that fails."""
    poller = select.poll()
    with suppress(io.UnsupportedOperation):
        poller.register(sys.stdout, 0)  # Errors are always reported.
    return bool(poller.poll(0))


def _load_cursor(path: Path) -> str | None:
    try:
        return read_text(path, MAX_SETTINGS_BYTES).strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        fail("changes", f"cannot read the cursor in {path}: {error.strerror}", 2)


def _json_fields(change: Change) -> dict[str, Any]:
    """Return a change's fields, without those that are None. Bytes become text, or else Base64."""
    fields: dict[str, Any] = {}
    for name, value in change._asdict().items():
        if value is None:
            continue
        if name not in ("key", "value", "range"):
            fields[name] = value
            continue
        parts = value if name == "range" else (value,)
        try:
            label, texts = name, [None if part is None else part.decode() for part in parts]
        except UnicodeDecodeError:
            label = f"{name}_base64"
            texts = [None if part is None else base64.b64encode(part).decode() for part in parts]
        fields[label] = texts if name == "range" else texts[0]
    return fields
