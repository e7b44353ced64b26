"""Reads the keys of a running etcd at one revision, and its leases, for an import."""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

from aetcd import rpc

from comity.etcd.errors import RefusedError
from comity.formats.etcd_limits import MAX_REQUEST_BYTES, MAX_TXN_OPS, TXN_OPS
from comity.protocols.engine.contract import ANSWER_BYTES, EngineError, Rejected, TooLarge
from comity.server.external.etcd import Etcd, Member
from comity.store.types.revisioned.loading import UNLISTED_TTL_SECONDS
from comity.store.types.revisioned.ranges import Row
from comity.units import MIB

FIRST_PAGE_KEYS, MAX_PAGE_KEYS = 4, 1000
"""etcd limits a reply only by its number of keys, so pages start small, and grow if values are small."""
ATTEMPTS, RETRY_S = 4, 0.5
COMPACTED = "required revision has been compacted"
_EVERYTHING = b"\0"
_BEYOND_EVERY_LIMIT = f"a front accepts at most {MAX_REQUEST_BYTES:,}; delete or split it in etcd"


def _shown(key: bytes) -> str:
    return repr(key[:200].decode(errors="backslashreplace"))


class EtcdSource(Etcd):
    """An etcd that is only read. It has the backend's URL and credentials. Calls raise `EngineError`."""

    answer_bytes = MAX_REQUEST_BYTES + MIB
    timeout_s = 15.0

    def __init__(self, url: str) -> None:
        """Raise `ValueError` for an invalid URL, and `OSError` for a missing certificate."""
        if url.partition("://")[2].rpartition("@")[2].rstrip("/").count("/") or "?" in url:
            raise ValueError("the URL of an etcd cannot have a path or parameters: all keys are imported")
        super().__init__(url, trusted=True)
        self.revision = self.key_count = 0
        """The revision that `pin` has chosen, and the number of keys at it."""
        self.lease_count = 0
        self._used_leases: set[int] = set()
        self._live_leases: set[int] = set()

    def _read(self, method: Callable[[Member], Any], request: Any) -> Any:
        """Send a request, again and to another member if it fails."""
        attempts = count(1)
        while True:
            try:
                return self._call(method, request)
            except EngineError as error:
                if COMPACTED in str(error):
                    raise Rejected(f"it has compacted revision {self.revision} meanwhile") from None
                if isinstance(error, Rejected) or next(attempts) == ATTEMPTS:
                    raise
            time.sleep(RETRY_S)

    def _range(self, start: bytes = _EVERYTHING, **options: Any) -> Any:
        request = rpc.RangeRequest(key=start, range_end=_EVERYTHING, **options)
        return self._read(lambda member: member.kv_stub.Range, request)

    def _listed_leases(self) -> set[int]:
        found = self._read(lambda member: rpc.LeaseStub(member.channel).LeaseLeases, rpc.LeaseLeasesRequest())
        return {each.ID for each in found.leases}

    def pin(self) -> None:
        """Choose the current revision as the one to read."""
        found = self._range(count_only=True)
        self.revision, self.key_count = found.header.revision, found.count

    def check_sizes(self, max_request_bytes: int) -> None:
        """After `pin`, raise `RefusedError` if fronts with this limit could not write every key again."""
        sizes = (
            (rpc.PutRequest(key=key, value=value, lease=lease).ByteSize(), key)
            for key, value, *_, lease in self.rows()
        )
        size, key = max(sizes, default=(0, b""))
        if size <= max_request_bytes:
            return
        problem = f"writing the key {_shown(key)} takes a request of {size:,} bytes"
        if size > MAX_REQUEST_BYTES:
            raise RefusedError(f"{problem}, and {_BEYOND_EVERY_LIMIT}")
        enough = min((size // MIB + 2) * MIB, MAX_REQUEST_BYTES)  # A transaction may be around the put.
        raise RefusedError(
            f"{problem}, and the limit is {max_request_bytes:,}; pass --max-request-bytes {enough}, "
            "or etcd's own value, to this import and to each `comity etcd`"
        )

    def txn_ops(self) -> int:
        """Return etcd's --max-txn-ops, from the default to one above the highest that a front accepts. No
        call reports it, so this tries transactions that only compare.
        """
        if self._refuses_comparisons(TXN_OPS + 1):
            return TXN_OPS
        return bisect_left(range(MAX_TXN_OPS + 2), True, TXN_OPS + 2, key=self._refuses_comparisons) - 1

    def _refuses_comparisons(self, number: int) -> bool:
        request = rpc.TxnRequest(compare=[rpc.Compare(key=_EVERYTHING)] * number)
        try:
            self._read(lambda member: member.kv_stub.Txn, request)
        except TooLarge:
            return True
        return False

    def rows(self) -> Iterator[Row]:
        """Yield all keys of the pinned revision. Raise `RefusedError` at one that is too large to read."""
        start, limit, has_more = _EVERYTHING, FIRST_PAGE_KEYS, True
        while has_more:
            try:
                page = self._range(start, limit=limit, revision=self.revision)
            except TooLarge:
                if limit == 1:
                    key = self._range(start, limit=1, revision=self.revision, keys_only=True).kvs[0].key
                    problem = f"the key {_shown(key)} has over {self.answer_bytes:,} bytes"
                    raise RefusedError(f"{problem}, and {_BEYOND_EVERY_LIMIT}") from None
                limit = max(1, limit // 8)
                continue
            for each in page.kvs:
                self._used_leases.add(each.lease)
                yield each.key, each.value, each.create_revision, each.mod_revision, each.version, each.lease
                start = each.key + b"\0"
            fitting = len(page.kvs) * ANSWER_BYTES // (4 * page.ByteSize())
            limit, has_more = max(1, min(MAX_PAGE_KEYS, 4 * limit, fitting)), page.more

    def leases(self) -> Iterator[tuple[int, int]]:
        """After `rows`, yield the ID and the full TTL in seconds of each lease. Leases have no revisions, so
        that of a key may have ended since. It then ends soon in the copy too.
        """
        for lease in sorted(self._listed_leases() | self._used_leases - {0}):
            request = rpc.LeaseTimeToLiveRequest(ID=lease)
            found = self._read(lambda member: rpc.LeaseStub(member.channel).LeaseTimeToLive, request)
            if found.grantedTTL > 0:
                self._live_leases.add(lease)
            if found.grantedTTL > 0 or lease in self._used_leases:
                self.lease_count += 1
                yield lease, max(found.grantedTTL, UNLISTED_TTL_SECONDS)

    def has_changed(self) -> bool:
        """After `leases`, return whether a key or the set of leases differs from what was read."""
        revision = self._range(count_only=True).header.revision
        return revision != self.revision or self._listed_leases() != self._live_leases
