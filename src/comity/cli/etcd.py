"""`comity etcd`: serve etcd's v3 API from a cluster."""

from importlib.util import find_spec
from typing import Annotated

import typer

from comity.cli.errors import exit_on_error, fail
from comity.cli.options import Url
from comity.etcd.options import DEFAULT_KEYSPACE, DEFAULT_LISTEN, FrontOptions
from comity.etcd.space_options import parse_space_options
from comity.formats.etcd_limits import MAX_REQUEST_BYTES, MAX_TXN_OPS, REQUEST_BYTES, TXN_OPS
from comity.server.errors import EXIT_USAGE, StartError

MaxRequestBytes = Annotated[
    int,
    typer.Option(
        metavar="BYTES",
        envvar="ETCD_MAX_REQUEST_BYTES",
        help=f"Size of a request, up to {MAX_REQUEST_BYTES}.",
    ),
]
MaxTxnOps = Annotated[
    int,
    typer.Option(
        metavar="COUNT", envvar="ETCD_MAX_TXN_OPS", help=f"Operations in a transaction, up to {MAX_TXN_OPS}."
    ),
]
Quota = Annotated[
    str,
    typer.Option(
        metavar="BYTES",
        envvar="ETCD_QUOTA_BACKEND_BYTES",
        help="Set the store's quota. 0 is the default of 2 GiB, and -1 is none.",
    ),
]
CompactionMode = Annotated[
    str,
    typer.Option(
        metavar="MODE",
        envvar="ETCD_AUTO_COMPACTION_MODE",
        help="`periodic` or `revision`.",
        show_default="periodic",
    ),
]
CompactionRetention = Annotated[
    str,
    typer.Option(
        metavar="AMOUNT",
        envvar="ETCD_AUTO_COMPACTION_RETENTION",
        help="Set the history to keep: hours, a duration such as 30m, or revisions. 0 keeps all that fits.",
    ),
]
Forget = Annotated[
    str,
    typer.Option(metavar="URL|all", help="Do not serve, but stop expecting a front that is gone for good."),
]


def etcd(
    url: Url = "",
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Address for etcd's clients, over gRPC and JSON.")
    ] = DEFAULT_LISTEN,
    advertise: Annotated[
        str, typer.Option(metavar="URL", help="URL in the member list.", show_default="from --listen")
    ] = "",
    name: Annotated[str, typer.Option(help="Name in the member list.", show_default="HOST:PORT")] = "",
    keyspace: Annotated[
        str, typer.Option(help="Keyspace for the data. It is created if missing.")
    ] = DEFAULT_KEYSPACE,
    secrets: Annotated[
        str, typer.Option(metavar="DIR", help="A node's directory from `comity init`. Enables TLS.")
    ] = "",
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow non-loopback addresses without TLS and a login.")
    ] = False,
    max_request_bytes: MaxRequestBytes = REQUEST_BYTES,
    max_txn_ops: MaxTxnOps = TXN_OPS,
    quota_backend_bytes: Quota = "",
    auto_compaction_mode: CompactionMode = "",
    auto_compaction_retention: CompactionRetention = "",
    forget: Forget = "",
    stop_with_parent: Annotated[
        int, typer.Option(metavar="PID", help="Stop when this parent process exits; 0 disables the check.")
    ] = 0,
) -> None:
    """Serve etcd's v3 API, so that its clients can use the cluster.

    The front stores nothing, so run several. It waits while the cluster is down or a standby. Clients log in
    as the cluster's users, and never get the rights of the login in --url.

    \b
    Example:
        comity etcd --url redis://127.0.0.1:7001 --listen 127.0.0.1:2379
    """
    if forget:
        _forget(url, keyspace, forget.rstrip("/"))
        return
    try:
        space = parse_space_options(quota_backend_bytes, auto_compaction_mode, auto_compaction_retention)
        options = FrontOptions(
            url, listen, advertise, name, keyspace, secrets, insecure, max_request_bytes, max_txn_ops, space
        )
        if find_spec("aetcd") is None:
            fail(
                "etcd",
                "this needs the extra `etcd`; install it with `pip install 'comity[etcd]'`",
                EXIT_USAGE,
            )
        from comity.etcd.process import run_front

        run_front(options, stop_with_parent, lambda address: typer.echo(f"ready etcd={address}"))
    except StartError as error:
        fail("etcd", str(error), error.code)


def _forget(url: str, keyspace: str, front: str) -> None:
    from comity.ops.etcd_fronts import forget_fronts
    from comity.ops.redis_connection import one_node

    is_all = front == "all"
    with exit_on_error("etcd"), one_node(url) as call:
        if not call("REV.INFO", f"{keyspace}:map")[0]:
            fail("etcd", f"keyspace {keyspace} holds no etcd store; check --keyspace", EXIT_USAGE)
        gone = forget_fronts(
            call, lambda each, _: is_all or each == front, wants_none=is_all, keyspace=keyspace
        )
    if not (gone or is_all):
        fail("etcd", f"keyspace {keyspace} has no such front; `comity status` lists their URLs", EXIT_USAGE)
    for each in gone:
        typer.echo(f"forgotten: {each}; if it still runs, it registers again")
    if is_all:
        typer.echo(f"keyspace {keyspace} needs no front until one starts; its leases end only while one runs")
