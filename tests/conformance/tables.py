"""The tables from which the conformance tests and `docs/reference/features.md` are generated."""

from collections.abc import Callable
from typing import NamedTuple

from tests.conformance import probes

WORKS, REJECTED, REPORTED = "yes", "error", "no effect"

LOGS = ("raft", "chain", "primary-backup")
LEADERLESS = ("paxos", "quorum", "gossip")
MODES = (*LOGS, *LEADERLESS, "engine", "byzantine")
UNSHARDED = ("engine", "byzantine")
"""Modes that are checked with one shard only."""
BYZANTINE_STATES = ("fresh", "restarted", "was-down")
"""A charter defines a Byzantine keyspace, so KEYSPACE ALTER cannot bring it into the other states."""

NO_LOG = (*LEADERLESS, "engine")
NOT_ATOMIC = ("quorum", "gossip")


class Feature(NamedTuple):
    """A feature works in every mode that is in neither `rejected` nor `reported`."""

    title: str
    probe: Callable
    rejected: tuple[str, ...] = ()
    reported: tuple[str, ...] = ()

    def outcome(self, mode):
        return REJECTED if mode in self.rejected else REPORTED if mode in self.reported else WORKS


# The features of one scenario share a cluster and are checked in this order. Eviction deletes the keys of
# other features, so it comes last.
FEATURES = {
    "strings": Feature("Strings", probes.strings),
    "counters": Feature("Counters", probes.counters, ("quorum",)),
    "hashes": Feature("Hashes", probes.hashes, ("quorum",)),
    "lists": Feature("Lists", probes.lists, NOT_ATOMIC),
    "sets": Feature("Sets", probes.sets, ("quorum",)),
    "sorted-sets": Feature("Sorted sets", probes.sorted_sets, ("quorum",)),
    "streams": Feature("Streams", probes.streams, NOT_ATOMIC),
    "bitmaps": Feature("Bitmaps", probes.bitmaps, NOT_ATOMIC),
    "hyperloglogs": Feature("HyperLogLogs", probes.hyperloglogs, NOT_ATOMIC),
    "bloom-filters": Feature("Bloom filters", probes.bloom_filters, NOT_ATOMIC),
    "json": Feature("JSON documents", probes.json_documents, NOT_ATOMIC),
    "revisioned-maps": Feature("Revisioned maps", probes.revisioned_maps, NO_LOG),
    "geo": Feature("Geospatial indexes", probes.geo, ("quorum",)),
    "key-ttl": Feature("Key TTLs, with reclaiming", probes.key_ttl),
    "field-ttl": Feature("Hash field TTLs, with reclaiming", probes.field_ttl, NOT_ATOMIC),
    "listing": Feature("`KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY`", probes.listing),
    "blocking": Feature("Blocking commands", probes.blocking, NOT_ATOMIC),
    "search": Feature("Search indexes", probes.search, (*NO_LOG, "byzantine")),
    "scripts": Feature("Scripts", probes.scripts, LEADERLESS),
    "transactions": Feature("Transactions", probes.transactions, LEADERLESS),
    "notifications": Feature("Keyspace notifications", probes.notifications, NO_LOG),
    "tracking": Feature("`CLIENT TRACKING`", probes.tracking),
    "client-once": Feature("`CLIENT ONCE`", probes.client_once, LEADERLESS),
    "acls": Feature("ACLs", probes.acls),
    "backup": Feature("Backup and restore", probes.backup, reported=("engine",)),
    "eviction": Feature("`maxmemory` with `allkeys-*`", probes.eviction, UNSHARDED),
    "memory-limit": Feature("`maxmemory` with `noeviction`", probes.memory_limit, (*NO_LOG, "byzantine")),
    "memory-limit-across-shards": Feature(
        "`noeviction` for writes to several shards",
        probes.memory_limit_across_shards,
        (*NO_LOG, "byzantine"),
    ),
}

STATE_OUTCOMES = {("notifications", "no-replica"): REPORTED}
"""Outcomes that depend on the state instead of the mode."""
