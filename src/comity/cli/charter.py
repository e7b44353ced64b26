"""`comity charter`: the operator's word on a Byzantine keyspace."""

from __future__ import annotations

import os
import re
import secrets
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import msgspec
import redis
import typer
from msgspec.structs import replace
from redis.backoff import NoBackoff
from redis.retry import Retry

from comity.chaos import exit_codes
from comity.cli.options import AsJson
from comity.client.adapter import connect_without_client_info
from comity.client.topology import place
from comity.keyspaces.catalogue import DEFAULT, KeyspaceError, check_name
from comity.keyspaces.options import checked_options
from comity.ops import login
from comity.ops.redis_connection import fail
from comity.protocols.byzantine import PROTOCOL, ByzantineOptions
from comity.protocols.byzantine.charter import Charter, CharterError, Replica, write_charters
from comity.protocols.byzantine.messages import DoubleVote
from comity.protocols.byzantine.signatures import KEY_BYTES, key_of
from comity.server.charters import charter_at, secret_at
from comity.server.config import ServerConfig
from comity.server.errors import SettingsError
from comity.server.pki_dir import write

app = typer.Typer(
    add_completion=False, help="Manage the charter (signed membership) of a Byzantine keyspace."
)

PATIENCE_S = 20.0
File = Annotated[Path, typer.Argument(help="The charter file, NAME.charter.")]
MEMBERS = "1=PEER/REDIS,2=PEER/REDIS,... as for comity serve"


@app.command()
def create(
    name: Annotated[
        str, typer.Argument(help="The keyspace name. It holds the keys that start with 'NAME:'.")
    ],
    members: Annotated[str, typer.Option(help=f"The replicas, at least four: {MEMBERS}.")],
    out: Annotated[Path, typer.Option(help="Output directory for the charter and keys.")] = Path("charters"),
    client: Annotated[
        list[str] | None, typer.Option(help="A client that may write. Repeatable. Default: app.")
    ] = None,
    open_: Annotated[
        bool,
        typer.Option("--open", help="Accept unsigned writes. A Byzantine replica can then forge writes."),
    ] = False,
    option: Annotated[
        list[str] | None, typer.Option(help="A protocol option, NAME=VALUE. Repeatable.")
    ] = None,
) -> None:
    """Create and sign the charter of a new Byzantine keyspace, and generate any missing keys.

    \b
    Example:
      comity charter create vault --members 1=a:6479/a:6379,2=b:6479/b:6379,3=c:6479/c:6379,4=d:6479/d:6379
    """
    with _reported():
        words = dict(each.partition("=")[::2] for each in option or ())
        options = ByzantineOptions(**checked_options(PROTOCOL, words))
        path = founded(out, name, members, client or ["app"], open_, options)
    typer.echo(
        f"created {path}\n"
        "Copy it to every node, with only that node's node-N.key (comity serve --charters DIRECTORY).\n"
        "Copy it to each client, with its client-NAME.key. Keep operator.key off all nodes and clients."
    )


def founded(
    directory: Path,
    name: str,
    members: str,
    clients: Iterable[str] = ("app",),
    open_: bool = False,
    options: ByzantineOptions | None = None,
) -> Path:
    """Make a charter; where it is."""
    check_name(name)
    path = directory / f"{_plain(name)}.charter"
    if name == DEFAULT or path.exists():
        raise CharterError(f"keyspace {name!r} already exists; choose another name, or amend its charter")
    directory.mkdir(parents=True, exist_ok=True)
    charter = Charter(
        name=name,
        identity=secrets.token_bytes(KEY_BYTES),
        operator=_key(directory, "operator"),
        replicas=_replicas(directory, members, open_),
        clients={each: _key(directory, f"client-{each}") for each in clients},
        options=options or ByzantineOptions(),
    )
    _sign(path, [], charter)
    return path


@app.command()
def amend(
    file: File,
    add: Annotated[str, typer.Option(help=f"Replicas to add, or new addresses: {MEMBERS}.")] = "",
    remove: Annotated[list[int] | None, typer.Option(help="The node ID of a replica to remove.")] = None,
    add_client: Annotated[list[str] | None, typer.Option(help="A client to authorize.")] = None,
    remove_client: Annotated[list[str] | None, typer.Option(help="A client to remove.")] = None,
    open_: Annotated[
        bool | None, typer.Option("--open/--closed", help="Accept or reject unsigned writes.")
    ] = None,
) -> None:
    """Sign a new version of a charter, with changed replicas or clients.

    operator.key must be in the same directory as the charter. Activate the version with `charter apply`.

    \b
    Example:
      comity charter amend charters/vault.charter --remove 4 --add 5=e:6479/e:6379
    """
    with _reported():
        versions, directory = charter_at(file), file.parent
        last = versions[-1]
        is_open = all(each.open for each in last.replicas.values()) if open_ is None else open_
        kept = {node: replace(each, open=is_open) for node, each in last.replicas.items()}
        clients = {each: _key(directory, f"client-{each}") for each in add_client or ()}
        following = replace(
            last,
            replicas=_without(kept, remove or ()) | _replicas(directory, add, is_open),
            clients=_without(last.clients, remove_client or ()) | clients,
        )
        if following == last:
            raise CharterError("the amendment changes nothing; see comity charter amend --help")
        staying = {each.key for each in last.replicas.values()} & {
            each.key for each in following.replicas.values()
        }
        if len(staying) <= 2 * following.liars:
            raise CharterError("too few replicas would remain to verify the state; replace fewer at a time")
        _sign(file, versions, replace(following, version=last.version + 1))
    typer.echo(
        f"version {last.version + 1} is signed. Start any new replicas with it, then: comity "
        f"charter apply {file}"
    )


@app.command()
def apply(file: File) -> None:
    """Activate the signed versions of a charter by committing them to the keyspace's log.

    \b
    Example:
      comity charter apply charters/vault.charter
    """
    with _reported():
        versions = charter_at(file)
    last, until_s = versions[-1], time.monotonic() + PATIENCE_S
    while True:
        told = {node: each if isinstance(each, str) else each.term for node, each in standings(last).items()}
        if list(told.values()).count(last.version) >= last.quorum:
            typer.echo(f"version {last.version} is active; copy the file to all nodes and clients")
            return
        if time.monotonic() > until_s:
            said = "; ".join(f"node {node}: {each}" for node, each in told.items())
            fail(
                "charter",
                f"version {last.version} is not active yet, but may still be committed; "
                f"run the command again ({said})",
                exit_codes.UNDECIDED,
            )
        for node, version in told.items():
            if isinstance(version, int) and 0 < version < last.version:
                _standing(last, last.replicas[node], msgspec.json.encode(versions[version]))
        time.sleep(0.1)


@app.command()
def show(file: File, as_json: AsJson = False) -> None:
    """Show a charter, the status of each replica, and verified evidence of double voting.

    Exits with status 1 if a replica voted twice, and 3 if fewer than a quorum of replicas respond.

    \b
    Example:
      comity charter show charters/vault.charter
    """
    with _reported():
        last = charter_at(file)[-1]
    said = standings(last)
    proofs = double_votes(last, said)
    if as_json:
        typer.echo(msgspec.json.encode({"charter": last, "replicas": said, "double_votes": proofs}))
    else:
        typer.echo("\n".join(_lines(last, said, proofs)))
    answered = sum(not isinstance(each, str) for each in said.values())
    raise typer.Exit(
        exit_codes.BROKEN if proofs else exit_codes.HELD if answered >= last.quorum else exit_codes.UNDECIDED
    )


def _lines(last: Charter, said: dict[int, Standing | str], proofs: dict[int, DoubleVote]) -> Iterator[str]:
    yield f"{last.name}, version {last.version}: {len(last.replicas)} replicas, tolerates {last.liars} faulty"
    yield f"clients: {', '.join(last.clients) or 'none'}"
    for node, each in said.items():
        stands = each if isinstance(each, str) else f"version {each.term}, height {each.commit:,}"
        yield f"node {node} at {last.replicas[node].redis}{', open' * last.replicas[node].open}: {stands}"
    for node, proof in proofs.items():
        yield f"node {node} is BYZANTINE: two signed votes at height {proof.first.height} (see --json)"
        yield f"  replace it: comity charter amend --remove {node} --add ..."


class Standing(msgspec.Struct):
    """What a replica says of itself."""

    term: int
    commit: int
    double_votes: dict[str, DoubleVote]


def standings(charter: Charter) -> dict[int, Standing | str]:
    """What each replica says, or why it says nothing."""
    return {node: _standing(charter, replica) for node, replica in charter.replicas.items()}


def double_votes(charter: Charter, said: dict[int, Standing | str]) -> dict[int, DoubleVote]:
    """The proofs that replicas have, and that hold, by who has lied."""
    proofs = [
        proof for each in said.values() if not isinstance(each, str) for proof in each.double_votes.values()
    ]
    return {proof.first.node: proof for proof in proofs if proof.holds(charter)}


def _standing(charter: Charter, replica: Replica, *amendment: bytes) -> Standing | str:
    ca = os.environ.get("COMITY_CA", "")
    options = login.Login(secure=bool(ca), ca=ca).for_redis
    options |= {"protocol": 2, "redis_connect_func": connect_without_client_info}  # SETINFO needs a login.
    try:
        with redis.Redis(
            *place(replica.redis), socket_timeout=2.0, retry=Retry(NoBackoff(), 0), **options
        ) as client:
            told = client.execute_command("COMITY.CHARTER", charter.name, *amendment)
        return msgspec.json.decode(told, type=Standing)
    except (redis.RedisError, ValueError, TypeError, RecursionError) as error:
        return ascii(str(error))[1:-1][:200] + ("" if ca else " (with TLS, set COMITY_CA)")


def _replicas(directory: Path, members: str, open_: bool) -> dict[int, Replica]:
    given = ServerConfig(members=members, joining=True).membership()
    if not all(each.node and each.peer and each.redis for each in given):
        raise CharterError(f"each replica needs a node ID and both addresses: {MEMBERS}")
    return {
        each.node: Replica(_key(directory, f"node-{each.node}"), each.peer, each.redis, open_)
        for each in given
    }


def _without(known: dict[Any, Any], leaving: Collection[Any]) -> dict[Any, Any]:
    for each in leaving:
        if each not in known:
            raise CharterError(f"the charter has no {each!r}; it has {', '.join(map(str, known))}")
    return {name: value for name, value in known.items() if name not in leaving}


def _plain(name: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,63}", name):
        raise CharterError(f"{name!r} is not a valid file name; use letters, digits, '.', '-' and '_'")
    return name


def _key(directory: Path, who: str) -> bytes:
    """Somebody's public key; the secret is made where there is none."""
    path = directory / f"{_plain(who)}.key"
    if not path.exists():
        write(path, secrets.token_hex(KEY_BYTES).encode() + b"\n")
    return key_of(secret_at(path))


def _sign(path: Path, before: list[Charter], charter: Charter) -> None:
    signed = charter.signed(secret_at(path.parent / "operator.key"))
    if flaw := signed.flaw(before[-1] if before else None):
        raise CharterError(f"invalid charter: {flaw}")
    write(path, write_charters([*before, signed]))


@contextmanager
def _reported() -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyspaceError, SettingsError, OSError) as error:
        fail("charter", str(error), exit_codes.UNUSABLE)
