"""Imports a running etcd into the map.

The copy is built under a hidden key, read back, and then renamed. So clients see the old map or the whole new
one, and an import that fails changes nothing.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple

import redis

from comity.client import Client
from comity.client.errors import DEFINITE_FAILURES, reply_code
from comity.client.topology import LINEARIZABLE
from comity.etcd import place
from comity.etcd.errors import RefusedError
from comity.etcd.import_source import EtcdSource
from comity.formats.etcd_limits import REQUEST_BYTES
from comity.formats.etcd_stores import MapInfo
from comity.formats.keyspace_names import store_key
from comity.ops.connecting import connect
from comity.ops.errors import CommandError
from comity.ops.redis_connection import explain_error
from comity.ops.transfer.server_reader import ServerReader
from comity.protocols.engine.contract import EngineError
from comity.store.state.probe_keys import make_probe_key
from comity.store.types.data_type import PAGE_ELEMENTS, Digest, Words
from comity.store.types.registry import digest_of
from comity.store.types.revisioned.loading import NAMES
from comity.store.types.revisioned.transfer import RUNNING_SOURCE, load_commands, source_commands

DRAFT_TTL_MS = 600_000
"""How long an unfinished copy outlives its last part, if the import is killed."""
SWAP_ATTEMPTS = 20
UNCHANGED = "nothing was imported"
MAYBE_REPLACED = "the map may or may not have been replaced; import again"


class Imported(NamedTuple):
    """The result of an import."""

    keys: int
    leases: int
    revision: int
    """The source's revision that was copied."""
    change: str
    """Why the source may have changes that the copy lacks, or ""."""
    txn_ops: int
    """See `EtcdSource.txn_ops`."""


class _State(NamedTuple):
    """What REV.INFO shows of a map."""

    revision: int
    leases: int
    names: int

    @classmethod
    def of(cls, reply: list[Any]) -> _State:
        return cls(reply[0], reply[2], reply[5])


class _Destination(ServerReader):
    """The map in a cluster. It is also the `Source` from which a copy is read back."""

    def __init__(self, client: Client, keyspace: str) -> None:
        self._client, self._keyspace, self.key = client, keyspace, store_key(keyspace)
        self.draft = make_probe_key(f"{keyspace}:importing-{secrets.token_hex(8)}".encode())

    def _reply_to(self, command: Words) -> Any:
        return self._client.execute_command(command[0].decode(), *command[1:])

    def page_elements(self, key: bytes) -> int:
        """See `Source`."""
        return PAGE_ELEMENTS

    def state(self) -> _State:
        return _State.of(self.call((b"REV.INFO", self.key)))

    def prepare(self) -> None:
        """Create and check the keyspace, as a front does."""

        async def ask(*words: Any) -> Any:
            return self._client.execute_command(*words)

        try:
            asyncio.run(place.open_map(ask, self._keyspace, 0))
        except redis.ResponseError as error:
            if reply_code(error) != "REVLOADING":  # Only --overwrite gets this far, and replaces it.
                raise

    def evidence(self) -> Words:
        """Return the words that keep a copy's revisions short, if the cluster's format has them."""
        is_old = MapInfo(*self.call((b"REV.INFO", self.draft))).quota_bytes is None
        return () if is_old else RUNNING_SOURCE

    def digest(self, key: bytes) -> Digest | None:
        return digest_of(source_commands(self, key))

    def write(self, commands: Iterable[Words], advance: Callable[[int], None]) -> Iterator[Words]:
        """Execute and yield the commands that build the draft."""
        for command in commands:
            with self._client.pipeline(transaction=False) as pipeline:
                pipeline.execute_command(command[0].decode(), *command[1:])
                pipeline.pexpire(self.draft, DRAFT_TTL_MS).execute()
            advance(len(command[3:]) // 6 if command[2] == NAMES else 0)
            yield command

    def swap(self, expected: _State | None) -> None:
        """Rename the draft to the map. Raise `CommandError` if that is not in the `expected` state."""
        for _ in range(SWAP_ATTEMPTS):  # Each tick of the lease clock counts as a write for WATCH.
            if not self._client.exists(self.draft):  # redis-py reports a lost reply as a failed WATCH.
                raise CommandError(MAYBE_REPLACED, 1)
            with self._client.pipeline() as pipeline, suppress(redis.WatchError):
                pipeline.watch(self.draft)  # From here on, the commands share one connection.
                with suppress(redis.ResponseError):  # The last release neither has nor needs this.
                    pipeline.execute_command("REV.COPYING")
                if expected is not None:
                    pipeline.watch(self.key)
                    if _State.of(pipeline.execute_command("REV.INFO", self.key)) != expected:
                        break
                pipeline.multi()
                pipeline.persist(self.draft).rename(self.draft, self.key)
                try:
                    pipeline.execute()
                except redis.RedisError as error:
                    if isinstance(error, redis.WatchError) or reply_code(error) in DEFINITE_FAILURES:
                        raise
                    raise CommandError(f"{explain_error(error)}; {MAYBE_REPLACED}", 1) from None
                return
        raise CommandError(
            f"clients write to the destination; {UNCHANGED}; stop them, or pass --overwrite", 2
        )

    def discard(self) -> None:
        with suppress(redis.RedisError):  # It expires.
            self._client.delete(self.draft)


def _occupied(state: _State) -> CommandError:
    return CommandError(
        f"the destination holds other data (keys: {state.names:,}, leases: {state.leases:,}); {UNCHANGED}; "
        "replace it with --overwrite, or choose another --keyspace",
        2,
    )


def _copy(source: EtcdSource, target: _Destination, overwrites: bool, advance: Callable[[int], None]) -> None:
    target.prepare()
    before = None if overwrites else target.state()
    try:
        commands = load_commands(
            target.draft, source.revision, source.rows(), source.leases(), target.evidence()
        )
        wanted = digest_of(target.write(commands, advance))
        if (
            target.digest(target.draft) != wanted
            or target.call((b"REV.CARD", target.draft)) != source.key_count
        ):
            raise CommandError(f"the copy differs from the source; {UNCHANGED}; import again", 1)
        if before and (before.names or before.leases) and target.digest(target.key) != wanted:
            raise _occupied(before)
        target.swap(before)
    except BaseException:
        target.discard()
        raise


def _change_of(source: EtcdSource) -> str:
    try:
        return "the source has changed meanwhile" if source.has_changed() else ""
    except EngineError as error:
        return f"the source may have changed meanwhile, and does not answer ({error})"


def import_etcd(
    source_url: str,
    url: str,
    keyspace: str,
    *,
    overwrites: bool = False,
    dry_run: bool = False,
    max_request_bytes: int = REQUEST_BYTES,
    advance: Callable[[int], None] = lambda _keys: None,
) -> Imported:
    """Replace the map in a keyspace with the keys and leases of an etcd. Raise `CommandError`, or
    `ValueError` or `OSError` for an invalid URL or certificate. A dry run only reads both sides.
    """
    with closing(EtcdSource(source_url)) as source, connect(url, protocol=2, level=LINEARIZABLE) as client:
        target = _Destination(client, keyspace)
        try:
            source.pin()
            if not overwrites and (state := target.state()).names not in (0, source.key_count):
                raise _occupied(state)
            source.check_sizes(max_request_bytes)
            txn_ops = source.txn_ops()
            if not dry_run:
                _copy(source, target, overwrites, advance)
            elif not overwrites and (state.names or state.leases):
                commands = load_commands(b"", source.revision, source.rows(), source.leases())
                if digest_of(commands) != target.digest(target.key):
                    raise _occupied(state)
            else:
                for _ in load_commands(b"", source.revision, source.rows(), source.leases()):
                    pass
        except EngineError as error:
            raise CommandError(f"cannot read the source: {error}; {UNCHANGED}", 2) from None
        except RefusedError as error:
            raise CommandError(f"{error.reason}; {UNCHANGED}", 2) from None
        except redis.RedisError as error:
            raise CommandError(f"the destination failed: {explain_error(error)}; {UNCHANGED}", 2) from None
        change = "" if dry_run else _change_of(source)
        return Imported(source.key_count, source.lease_count, source.revision, change, txn_ops)
