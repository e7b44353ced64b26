"""`comity import` from a running etcd."""

import json
import sys
import time
from importlib.util import find_spec

import typer

from comity.cli.errors import fail
from comity.cli.progress import pluralize
from comity.etcd.options import DEFAULT_KEYSPACE, FrontOptions
from comity.formats.etcd_limits import MAX_TXN_OPS, REQUEST_BYTES, TXN_OPS
from comity.ops.redis_connection import database_in
from comity.server.errors import SettingsError
from comity.system.signals import exit_on_termination

ETCD_SCHEMES = ("etcd://", "etcds://")
LEFT_BEHIND = "etcd's users, roles and history are not imported"


def _advice_for_fronts(request_bytes: int, txn_ops: int) -> str:
    """Return what fronts need to accept the requests that the source does, or "" for their defaults."""
    flags = [f"--max-request-bytes {request_bytes}"] if request_bytes > REQUEST_BYTES else []
    if txn_ops > TXN_OPS:
        flags.append(f"--max-txn-ops {min(txn_ops, MAX_TXN_OPS)}")
    if not flags:
        return ""
    rest = "; etcd allows longer transactions than any front" if txn_ops > MAX_TXN_OPS else ""
    return f"start each `comity etcd` with {' '.join(flags)}{rest}"


def import_from_etcd(
    source: str, url: str, keyspace: str, request_bytes: int, overwrite: bool, dry_run: bool, as_json: bool
) -> None:
    """Run the import, report it, and exit with 1 if the source has changed. Raise as `import_etcd` does."""
    from rich.console import Console

    try:
        keyspace, request_bytes = keyspace or DEFAULT_KEYSPACE, request_bytes or REQUEST_BYTES
        FrontOptions(keyspace=keyspace, max_request_bytes=request_bytes)
    except SettingsError as error:
        fail("import", str(error), 2)
    if database_in(url):
        fail("import", "--url names a database; remove it, and choose the place with --keyspace", 2)
    if find_spec("aetcd") is None:
        fail("import", "this needs the extra `etcd`; install it with `pip install 'comity[etcd]'`", 2)
    from comity.etcd.importing import import_etcd

    began, copied = time.monotonic(), 0
    console = Console(stderr=True, quiet=not sys.stderr.isatty())
    with exit_on_termination(), console.status("importing") as status:

        def advance(keys: int) -> None:
            nonlocal copied
            copied += keys
            status.update(f"{copied:,} keys copied")

        done = import_etcd(
            source,
            url,
            keyspace,
            overwrites=overwrite,
            dry_run=dry_run,
            max_request_bytes=request_bytes,
            advance=advance,
        )
    seconds = time.monotonic() - began
    what = f"{pluralize(done.keys, 'key')} and {pluralize(done.leases, 'lease')} of revision {done.revision}"
    if as_json:
        fields = {"keys": done.keys, "leases": done.leases, "revision": done.revision}
        state = {"seconds": round(seconds, 1), "changing": bool(done.change), "dry_run": dry_run}
        typer.echo(json.dumps(fields | state))
    elif dry_run:
        typer.echo(f"would import {what}; nothing was written")
    else:
        typer.echo(f"imported {what} in {seconds:.0f} s\n{LEFT_BEHIND}")
    if advice := _advice_for_fronts(request_bytes, done.txn_ops):
        typer.echo(advice, err=as_json)
    if done.change:
        fail("import", f"{done.change}; stop its clients, and import again with --overwrite", 1)
