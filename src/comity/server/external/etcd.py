"""The driver for etcd 3.4 and later, over gRPC.

The URL is etcd://[user@]host:port[,host:port...][/prefix], or etcds:// for TLS. Credentials come from
etcdctl's variables: ETCDCTL_PASSWORD, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. The operator's own URL
may have user:password@ instead of the first, and may end with ?quota-backend-bytes=NUMBER.
"""

import os
import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import grpc
from aetcd import rpc

from comity.parsing import MAX_LIST_FILE_BYTES, read_utf8
from comity.protocols.engine.contract import (
    ABSENT,
    ANSWER_BYTES,
    ANY,
    ERASED,
    PATIENCE_S,
    Abilities,
    Commit,
    EngineError,
    Findings,
    Full,
    QuotaUse,
    Range,
    Rejected,
    Row,
    Space,
    TooLarge,
    Unavailable,
)
from comity.server.external._etcd_metrics import IN_USE, QUOTA, read_gauges

ADDRESS = r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?"
URL = re.compile(rf"etcd(s?)://(?:([\w.-]+)@)?({ADDRESS}(?:,{ADDRESS}){{0,8}})(?:/([\w./-]{{0,100}}))?")
QUOTA_PARAMETER = re.compile(r"quota-backend-bytes=(-1|[1-9][0-9]{0,18})")
QUOTA_INTERVAL_S, QUOTA_RETRY_S = 60, 5
"""The interval between reads of a member's quota, which a restart can change, and that after a failure."""
GRPC_CHANNEL_OPTIONS = [
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 6000),  # etcd ends connections that ping more often than every 5 s.
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]
NOT_EXECUTED_ERRORS = (
    "failed to connect",
    "DNS resolution",
    "errors resolving",
    "no leader",
    "too many requests",
    "rpc not supported for learner",
    "not capable",
)
STALE_TOKEN_ERRORS = ("invalid auth token", "revision of auth store is old")
REJECTED_ERRORS = ("permission denied", "user name is", "authentication")
"""`NOT_EXECUTED_ERRORS`, `STALE_TOKEN_ERRORS` and this tuple hold the message prefixes of errors that
guarantee that the request was not executed.
"""
REQUEST_BYTES = 3 << 19
"""The default of etcd's --max-request-bytes."""
REQUEST_LIMIT = f"the limit for a request to etcd is its --max-request-bytes, by default {REQUEST_BYTES}"
EXCEEDED_LIMITS = {
    "request is too large": REQUEST_LIMIT,
    "grpc: received message larger than max": REQUEST_LIMIT,
    "too many operations": "the limit for a transaction in etcd is its --max-txn-ops, by default 128",
    "message larger than max": f"the limit for one read from etcd is {ANSWER_BYTES} bytes",
}
"""Part of an error message -> the limit that it refers to. The first match counts."""
FULL_ADVICE = "compact and defragment etcd, or raise --quota-backend-bytes, then run `etcdctl alarm disarm`"
MIN_BATCH_ROWS, MAX_BATCH_ROWS, MAX_BATCH_SIZES = 3, 256, 10_000
"""The range of rows per read request, and the most batch sizes that are remembered."""
MAX_CHANGES = 10_000
"""A watch ends when more changed keys than this have not been collected."""


class DatabaseFull(EngineError):
    """etcd has reached its space quota. The write may still have been applied."""


class Member:
    """A gRPC channel to one etcd member."""

    def __init__(self, address: str, secure: bool, answer_bytes: int) -> None:
        options = [*GRPC_CHANNEL_OPTIONS, ("grpc.max_receive_message_length", answer_bytes)]
        self.address = address if re.search(r":\d+$", address) else f"{address}:2379"
        if secure:
            paths = [os.environ.get(f"ETCDCTL_{name}") for name in ("CACERT", "KEY", "CERT")]
            trust = grpc.ssl_channel_credentials(
                *[read_utf8(path, MAX_LIST_FILE_BYTES, allow_binary=True) if path else None for path in paths]
            )
            self.channel = grpc.secure_channel(self.address, trust, options)
        else:
            self.channel = grpc.insecure_channel(self.address, options)
        self.kv_stub = rpc.KVStub(self.channel)
        self.secure, self._quota_bytes, self._quota_due_s = secure, 0, 0.0

    def read_quota_bytes(self) -> int:
        """Return the member's quota as last seen. It is 0 if unknown, and negative if there is none."""
        if time.monotonic() >= self._quota_due_s:
            self._quota_bytes = read_gauges(self.address, self.secure).get(QUOTA, self._quota_bytes)
            self._quota_due_s = time.monotonic() + (QUOTA_INTERVAL_S if self._quota_bytes else QUOTA_RETRY_S)
        return self._quota_bytes


class Watch:
    """Collects the changed keys under a prefix, until the stream fails or too many accumulate."""

    def __init__(self, stream: Any, skipped: int) -> None:
        self.stream, self.prefix_length = stream, skipped
        self.changed_keys: list[bytes] = []
        self.established = False
        self.polled_s = time.monotonic()
        self.thread = threading.Thread(target=self._listen, name="comity-etcd-watch", daemon=True)
        self.thread.start()

    def _listen(self) -> None:
        with suppress(grpc.RpcError):
            for news in self.stream:
                if news.canceled or len(self.changed_keys) > MAX_CHANGES:
                    break
                self.established = True
                self.changed_keys.extend([event.kv.key[self.prefix_length :] for event in news.events])
        self.stream.cancel()


class Etcd:
    """The etcd backend.

    A namespace's rows are the keys under `prefix/name/`. Its fencing epoch is stored in the key
    `prefix/name`.
    """

    takes_trusted_urls = True
    answer_bytes, timeout_s = ANSWER_BYTES, PATIENCE_S
    """The limits on the response to a call of `_call`, and on its time."""
    abilities = Abilities(
        linearizable_reads=True,
        compare_and_set=True,
        keys_at_once=126,  # --max-txn-ops is 128, and --max-request-bytes 1.5 MiB.
        watch=True,
        expiry=False,
        key_bytes=4096,
        value_bytes=1 << 20,
        transaction_rows=126,
        transaction_bytes=REQUEST_BYTES - (128 << 10),  # The rest is for key prefixes and the encoding.
    )

    def __init__(self, url: str, *, trusted: bool = False) -> None:
        self._password = ""
        if trusted and (login := re.fullmatch(r"(\w+://[^/:@]+):([^/@]*)(@.*)", url)):
            url, self._password = login[1] + login[3], unquote(login[2])
        self._given_quota_bytes = 0
        if trusted and "?" in url:
            url, _, parameters = url.partition("?")
            if (quota := QUOTA_PARAMETER.fullmatch(parameters)) is None:
                raise ValueError("the URL's only parameter is quota-backend-bytes, a positive number or -1")
            self._given_quota_bytes = int(quota[1])
        if (found := URL.fullmatch(url)) is None:
            raise ValueError("the URL must look like etcd://[user@]host:2379[,host:2379...][/prefix]")
        secure, self.user, addresses, prefix = found.groups()
        self.prefix = (prefix or "comity").rstrip("/")
        self.members = [Member(address, bool(secure), self.answer_bytes) for address in addresses.split(",")]
        self._member = self.members[0]
        """The member that receives requests. A failure can move on to the next one."""
        self._token = ""
        self._batch_sizes: dict[str, int] = {}
        self._watches: dict[str, Watch] = {}
        self._deleted_fences: set[str] = set()
        """The erased namespaces whose fence was deleted, because etcd was too full to raise it."""
        self._was_full = False
        """Whether etcd has reported a lack of space, and has not accepted a put since."""

    def _metadata(self) -> list[tuple[str, str]]:
        return [("hasleader", "true"), *([("token", self._token)] if self._token else [])]

    def _call(self, method: Callable[[Member], Any], request: Any, tries: int = 0) -> Any:
        """Send a gRPC request to the current etcd member. If that member fails, later requests go to the next
        one, but this request is sent again only if it was certainly not executed.
        """
        member = self._member
        try:
            if self.user and not self._token:
                password = self._password or os.environ.get("ETCDCTL_PASSWORD")
                login = rpc.AuthenticateRequest(name=self.user, password=password)
                self._token = rpc.AuthStub(member.channel).Authenticate(login, timeout=PATIENCE_S).token
            return method(member)(request, timeout=self.timeout_s, metadata=self._metadata())
        except grpc.RpcError as error:
            details = str(error.details()).removeprefix("etcdserver: ")
        message = f"{member.address}: {details}"[:300]
        for words, limit in EXCEEDED_LIMITS.items():
            if words in details:
                raise TooLarge(limit)
        if "database space exceeded" in details:
            self._was_full = True
            raise DatabaseFull(f"{message}; {FULL_ADVICE}")
        if details.startswith(REJECTED_ERRORS):
            raise Rejected(message)
        if details.startswith(STALE_TOKEN_ERRORS):
            self._token = ""
        else:
            self._member = self.members[(self.members.index(member) + 1) % len(self.members)]
            for watch in list(self._watches.values()):
                watch.stream.cancel()
            if not details.startswith(NOT_EXECUTED_ERRORS):
                raise EngineError(message)
        if tries == len(self.members):
            raise Unavailable(message)
        return self._call(method, request, tries + 1)

    def _fence_key(self, name: str) -> bytes:
        return f"{self.prefix}/{name}".encode()

    def _check_fence(self, space: Space, found: Any) -> None:
        """Raise an error unless `found`, the response to a read of the fence, admits `space.epoch`."""
        stored = found.kvs[0].value if found.kvs else None
        if stored is not None and not (len(stored) == 20 and stored.isdigit()):
            raise Rejected(f"the key {self._fence_key(space.name).decode()} was modified outside comity")
        space.check(None if stored is None else int(stored))

    def _run_fenced_txn(self, space: Space, request: Any) -> Any:
        """Run an etcd transaction unless the namespace's stored fencing epoch is above `space.epoch`, and
        return its response. A read of the fence is added at the end of the failure branch.
        """
        fence, above = self._fence_key(space.name), b"%020d" % (space.epoch + 1)
        request.compare.add(key=fence, target=rpc.Compare.VALUE, result=rpc.Compare.LESS, value=above)
        request.failure.add().request_range.key = fence
        answer = self._call(lambda member: member.kv_stub.Txn, request)
        if not answer.succeeded:
            self._check_fence(space, answer.responses[-1].response_range)
        return answer

    def _read_together(self, space: Space, reads: Sequence[Any]) -> tuple[int, list[Any]]:
        """Run range requests at one revision, and return that revision and their responses. This is one
        read-only transaction, which bypasses etcd's log.
        """
        request = rpc.TxnRequest()
        for read in reads:
            request.success.add(request_range=read)
        with suppress(DatabaseFull):
            answer = self._run_fenced_txn(space, request)
            return answer.header.revision, [each.response_range for each in answer.responses]
        # Before 3.4.20 and 3.5.7, etcd refuses all transactions above its quota, but serves single requests.
        fence = self._call(
            lambda member: member.kv_stub.Range, rpc.RangeRequest(key=self._fence_key(space.name))
        )
        self._check_fence(space, fence)
        for read in reads:
            read.revision = fence.header.revision
        return fence.header.revision, [
            self._call(lambda member: member.kv_stub.Range, read) for read in reads
        ]

    def _check_free_space(self, space: Space, rows: Sequence[Row]) -> None:
        """Raise `Full` if etcd was full and would still refuse to write `rows`.

        etcd's refusal does not tell whether it has applied a write. So this sends a transaction that changes
        nothing: etcd also counts a put in the branch that is not taken.
        """
        if not self._was_full:
            return
        request, puts = rpc.TxnRequest(), any(row.value is not None for row in rows)
        if puts:
            request.failure.add().request_put.key = self._fence_key(space.name) + b"/quota"
        try:
            self._call(lambda member: member.kv_stub.Txn, request)
        except DatabaseFull as error:
            raise Full(str(error)) from None
        except Rejected:
            raise
        except EngineError as error:
            raise Unavailable(str(error)) from None
        if puts:
            self._was_full = False

    def fence(self, space: Space) -> None:
        """Raise the namespace's fencing epoch. Raises `DatabaseFull` if that needs a put that etcd rejects.

        A namespace can be erased even then, which is a way to free space. Deleting its fence also makes every
        read and write fail, and `erase` stores the final fence before it reports the namespace as empty.
        """
        try:
            self._raise_fence(space)
        except DatabaseFull:
            if space.epoch != ERASED:
                raise
            self._deleted_fences.add(space.name)
            request = rpc.DeleteRangeRequest(key=self._fence_key(space.name))
            self._call(lambda member: member.kv_stub.DeleteRange, request)

    def list_spaces(self) -> dict[str, int]:
        """List the keys under the prefix, skipping the rest of a namespace's rows after each page."""
        prefix, fences = self._fence_key(""), {}
        request = rpc.RangeRequest(
            key=prefix, range_end=prefix[:-1] + b"0", limit=MAX_BATCH_ROWS, keys_only=True
        )
        while page := self._call(lambda member: member.kv_stub.Range, request).kvs:
            for each in page:
                name, is_row, _ = each.key[len(prefix) :].partition(b"/")
                request.key = prefix + name + (b"0" if is_row else b"\0")
                stored = b"" if is_row or not name.isascii() else self._get(each.key)
                if len(stored) == 20 and stored.isdigit() and int(stored) < ERASED:
                    fences[name.decode()] = int(stored)
        return fences

    def _get(self, key: bytes) -> bytes:
        found = self._call(lambda member: member.kv_stub.Range, rpc.RangeRequest(key=key)).kvs
        return found[0].value if found else b""

    def retire(self, space: Space) -> bool:
        """Set the final fence, unless the namespace has a later owner."""
        fence, own, final = self._fence_key(space.name), b"%020d" % space.epoch, b"%020d" % ERASED
        request = rpc.TxnRequest()
        request.compare.add(key=fence, target=rpc.Compare.VALUE, result=rpc.Compare.GREATER, value=own)
        request.failure.add(request_put=rpc.PutRequest(key=fence, value=final))
        try:
            self._call(lambda member: member.kv_stub.Txn, request)
        except DatabaseFull:  # Nothing can be attached now, so two steps are as good as one.
            if self._get(fence) <= own:
                self.fence(Space(space.name, ERASED))
                return True
        return self._get(fence) == final

    def guard_fences(self) -> None:
        """Do nothing, because etcd cannot put a condition on another client's request."""

    def _raise_fence(self, space: Space) -> None:
        fence, value, request = self._fence_key(space.name), b"%020d" % space.epoch, rpc.TxnRequest()
        request.compare.add(key=fence, target=rpc.Compare.VALUE, result=rpc.Compare.GREATER, value=value)
        # Before 3.5.33 and 3.6.14, a full etcd accepts a nested put, which spares the operator a step.
        request.failure.add().request_txn.success.add(request_put=rpc.PutRequest(key=fence, value=value))
        try:
            self._call(lambda member: member.kv_stub.Txn, request)
        except DatabaseFull:
            # etcd also reports this for a put that it has applied, or that the comparison made unnecessary.
            if self._get(fence) < value:
                raise

    def _fetch_adaptively(self, what: str, ask: Callable[[int], list[Row]]) -> list[Row]:
        """Fetch rows with an adaptive batch size.

        etcd limits a response only by row count, and builds all of an oversized one. So batches start small,
        and grow while the rows are small.
        """
        batch_size = self._batch_sizes.get(what, MIN_BATCH_ROWS)
        try:
            rows = ask(batch_size)
        except TooLarge:
            rows = ask(batch_size := MIN_BATCH_ROWS)
        except EngineError:
            self._batch_sizes.pop(what, None)  # The failure may have been a timeout caused by the batch size.
            raise
        size = sum([len(row.place) + len(row.value or b"") for row in rows])
        if len(self._batch_sizes) > MAX_BATCH_SIZES:
            self._batch_sizes.clear()
        fitting = len(rows) * ANSWER_BYTES // (2 * size) if size else batch_size
        self._batch_sizes[what] = max(
            MIN_BATCH_ROWS, min(MAX_BATCH_ROWS, fitting, max(batch_size, 4 * len(rows)))
        )
        return rows

    def read(self, space: Space, places: Sequence[bytes]) -> list[Row]:
        """Read the rows with the keys `places`, or only the first ones if they exceed the batch size."""
        prefix = self._fence_key(space.name) + b"/"

        def ask(batch_size: int) -> list[Row]:
            reads = [rpc.RangeRequest(key=prefix + place) for place in places[:batch_size]]
            found = [answer.kvs for answer in self._read_together(space, reads)[1]]
            return [
                Row(place, rows[0].value, rows[0].mod_revision) if rows else Row(place, None, ABSENT)
                for place, rows in zip(places[:batch_size], found, strict=True)
            ]

        return self._fetch_adaptively(f"read {space.name}", ask)

    def scan(self, space: Space, start: bytes, end: bytes, most: int) -> list[Row]:
        """Read up to `most` rows with one range request."""
        prefix = self._fence_key(space.name) + b"/"

        def ask(fitting: int) -> list[Row]:
            wanted = rpc.RangeRequest(key=prefix + start, range_end=prefix + end, limit=min(most, fitting))
            found = self._read_together(space, [wanted])[1][0].kvs
            return [Row(row.key[len(prefix) :], row.value, row.mod_revision) for row in found]

        return self._fetch_adaptively(f"scan {space.name} {end!r}", ask)

    def write(self, space: Space, rows: Sequence[Row]) -> list[bool]:
        """Write rows in one transaction, and return for each whether it was written. A row that expects a
        certain version gets a nested compare-and-set.
        """
        self._check_free_space(space, rows)
        prefix, request = self._fence_key(space.name) + b"/", rpc.TxnRequest()
        for row in rows:
            key, operation = prefix + row.place, request.success.add()
            if row.version != ANY:
                operation.request_txn.compare.add(key=key, target=rpc.Compare.MOD, mod_revision=row.version)
                operation = operation.request_txn.success.add()
            _set_row(operation, key, row.value)
        if any(row.value and row.version != ANY for row in rows):
            # Before 3.5.33 and 3.6.14, etcd's quota check ignores nested puts, so add a top-level one.
            request.success.add().request_put.key = prefix + b"quota"
        answers = zip(rows, self._run_fenced_txn(space, request).responses, strict=False)
        return [row.version == ANY or answer.response_txn.succeeded for row, answer in answers]

    def snapshot(self, space: Space, places: Sequence[bytes], ranges: Sequence[Range]) -> list[Row]:
        """Read the rows at one revision. The response is limited to `ANSWER_BYTES`."""
        prefix = self._fence_key(space.name) + b"/"
        reads = [rpc.RangeRequest(key=prefix + place) for place in places]
        reads += [rpc.RangeRequest(key=prefix + start, range_end=prefix + end) for start, end in ranges]
        return [
            Row(row.key[len(prefix) :], row.value, row.mod_revision)
            for answer in self._read_together(space, reads)[1]
            for row in answer.kvs
        ]

    def commit(self, space: Space, commit: Commit) -> list[bytes]:
        """Check and write in one flat transaction, whose failure branch reads what was checked."""
        if commit.rows or commit.cleared:
            self._check_free_space(space, commit.rows)
        prefix, revision = self._fence_key(space.name) + b"/", 0
        reads = [rpc.RangeRequest(key=prefix + place, keys_only=True) for place in commit.versions]
        reads += [
            rpc.RangeRequest(key=prefix + start, range_end=prefix + end, count_only=True)
            for start, end in commit.complete
        ]
        # etcd cannot compare a count. So count first, and then require that the range has no newer row.
        if any(commit.rows_in_complete_ranges()) or not (commit.rows or commit.cleared):
            revision, found = self._read_together(space, reads)
            if (stale := _stale_conditions(commit, found)) or not (commit.rows or commit.cleared):
                return stale
        request = _transaction_for(commit, prefix, revision)
        # Long keys may leave no room to name them again.
        explains = request.ByteSize() + sum([read.ByteSize() + 8 for read in reads]) < REQUEST_BYTES - 4096
        for read in reads if explains else ():
            request.failure.add(request_range=read)
        answer = self._run_fenced_txn(space, request)
        if answer.succeeded:
            return []
        found = [each.response_range for each in answer.responses[:-1]]
        if stale := _stale_conditions(commit, found if explains else self._read_together(space, reads)[1]):
            return stale
        raise Unavailable("another node created and deleted a key during the transaction")

    def changes(self, space: Space) -> list[bytes] | None:
        """Return the keys changed since the last call, or None if changes may have been missed."""
        watch, now_s = self._watches.get(space.name), time.monotonic()
        if watch is None or not watch.thread.is_alive():
            for name, other in list(self._watches.items()):
                if now_s - other.polled_s > 60:
                    self._watches.pop(name, other).stream.cancel()
            self.read(space, [b""])  # Find a working member and authenticate.
            fence = self._fence_key(space.name)
            request = rpc.WatchRequest(
                create_request=rpc.WatchCreateRequest(key=fence, range_end=fence + b"0")
            )
            stream = rpc.WatchStub(self._member.channel).Watch(iter([request]), metadata=self._metadata())
            self._watches[space.name] = Watch(stream, len(fence) + 1)
            return None
        places, watch.polled_s = watch.changed_keys[:], now_s
        del watch.changed_keys[: len(places)]
        if b"" in places:  # The fencing epoch was raised, so the keys may have migrated.
            watch.stream.cancel()
            watch.thread.join()
            return None
        return places if watch.established else None

    def erase(self, name: str) -> bool:
        """Delete one batch of a namespace's rows. Return True if none remain."""
        start, end = self._fence_key(name) + b"/", self._fence_key(name) + b"0"
        request = rpc.RangeRequest(key=start, range_end=end, limit=ANSWER_BYTES // 4400, keys_only=True)
        found = self._call(lambda member: member.kv_stub.Range, request)
        request = rpc.DeleteRangeRequest(key=start, range_end=found.kvs[-1].key if found.more else end)
        self._call(lambda member: member.kv_stub.DeleteRange, request)
        if not found.more and name in self._deleted_fences:
            self._raise_fence(Space(name, ERASED))
            self._deleted_fences.discard(name)
        return not found.more

    def quota_use(self) -> QuotaUse | None:
        """Return how much of its quota the current member uses, or None if it does not tell.

        etcd compares the size of its file with the quota. But it reuses the pages that a compaction frees, so
        only those in use count here.
        """
        member = self._member
        if (quota_bytes := self._given_quota_bytes or member.read_quota_bytes()) <= 0:
            return QuotaUse(0, quota_bytes) if quota_bytes else None
        try:
            return QuotaUse(self._status().dbSizeInUse, quota_bytes)
        except Rejected:
            used_bytes = read_gauges(member.address, member.secure).get(IN_USE)
            return None if used_bytes is None else QuotaUse(used_bytes, quota_bytes)

    def _status(self) -> Any:
        """Return the member's status. etcd 3.5.28 to 3.5.31 and 3.6.0 to 3.6.11 require the root role."""
        return self._call(lambda member: rpc.MaintenanceStub(member.channel).Status, rpc.StatusRequest())

    def inspect(self) -> Findings:
        """Report etcd's members and alarms. Its command-line flags are not available."""
        self._call(lambda member: member.kv_stub.Range, rpc.RangeRequest(key=self._fence_key("")))
        listed = self._call(
            lambda member: rpc.ClusterStub(member.channel).MemberList, rpc.MemberListRequest()
        )
        voters = sum(not member.isLearner for member in listed.members)
        spare = (voters - 1) // 2
        product, settings = "etcd", {"voting members": str(voters)}
        try:
            status = self._status()
        except Rejected:
            remarks = ["etcd shows its version, size and alarms only to the root role"]
        else:
            product, settings["database bytes"] = f"etcd {status.version}", str(status.dbSize)
            remarks = [f"etcd reports: {error}" for error in status.errors]
        remarks.append(f"etcd stays available while {voters - spare} of its {voters} voting members are up")
        if len(self.members) < voters:
            remarks.append(
                f"the URL lists {len(self.members)} of the members; comity never contacts the others"
            )
        remarks.append(
            "without --auto-compaction-retention, etcd keeps old revisions until its database is full"
        )
        loss = (
            f"no acknowledged writes, if at most {spare} of its {voters} disks are lost"
            if spare
            else "nothing in a crash; all data if a member's disk is lost"
        )
        loss += ". comity cannot detect whether etcd runs with --unsafe-no-fsync"
        return Findings(product, settings, False, loss, remarks)

    def close(self) -> None:
        """Close the gRPC channels, which ends all calls and watches."""
        for member in self.members:
            member.channel.close()


def _set_row(operation: Any, key: bytes, value: bytes | None) -> None:
    """Make an operation of a transaction put `value`, or delete the key if `value` is None."""
    if value is None:
        operation.request_delete_range.key = key
    else:
        operation.request_put.key, operation.request_put.value = key, value


def _transaction_for(commit: Commit, prefix: bytes, revision: int) -> Any:
    """Return a transaction that applies `commit` if its versions match, and if no row of a complete range
    was written after `revision`.
    """
    request = rpc.TxnRequest()
    for place, version in commit.versions.items():
        request.compare.add(key=prefix + place, target=rpc.Compare.MOD, mod_revision=version)
    for start, end in commit.complete:
        request.compare.add(
            key=prefix + start,
            range_end=prefix + end,
            target=rpc.Compare.MOD,
            result=rpc.Compare.LESS,
            mod_revision=revision + 1,
        )
    for start, end in commit.cleared:
        request.success.add(
            request_delete_range=rpc.DeleteRangeRequest(key=prefix + start, range_end=prefix + end)
        )
    for row in commit.rows:
        _set_row(request.success.add(), prefix + row.place, row.value)
    return request


def _stale_conditions(commit: Commit, found: Sequence[Any]) -> list[bytes]:
    """Return the conditions of `commit` that do not hold, given a read of each of its rows and ranges."""
    rows, ranges = found[: len(commit.versions)], found[len(commit.versions) :]
    stale = [
        place
        for (place, version), answer in zip(commit.versions.items(), rows, strict=True)
        if version != (answer.kvs[0].mod_revision if answer.kvs else ABSENT)
    ]
    counted = zip(commit.complete, commit.rows_in_complete_ranges(), ranges, strict=True)
    return stale + [each.start for each, most, answer in counted if answer.count > most]


connect = Etcd
