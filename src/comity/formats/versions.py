"""The cluster format version: one number that covers the log, stored state, snapshots and messages.

====== =============================================================================
format what is new in it
====== =============================================================================
1      the initial format
2      a value's record includes its type, and is 8 bytes shorter where it never expires
3      collections (hashes, lists, sets, sorted sets) and their commands
4      sharded keyspaces, and key migration between groups
5      cross-shard transactions
6      the history of settings, and per-node overrides
7      keyspaces in external backends
8      each log entry names its format, so that a command can change and older entries replay as before;
       digests for CLIENT ONCE, directory names in the catalogue, clock checks, edits of large collections
9      numbered databases, short SCAN cursors, larger transactions and values, new data commands
10     a transaction or script runs whole, whatever shares its log entry; Bloom filters; commands on
       millions of elements; the change feed; write blocks and standbys; JSON; search indexes
11     catch-up from a backlog on disk; failover of proxied commands; ranking, stemming and aggregation
12     temporary search indexes; proxied reads end with their client; deferred indexing; stamps of key sets;
       transactions and divided collections in external backends; notices of their changes and errors
13     external backends describe their rows, which can be attached; receipts for each process;
       cached rows; requests to pause writes to a key; sentinels probe their peers;
       notices of full shards; a restarted backup continues its run
14     CLIENT ONCE transactions can share a session, and need no two-phase commit in one shard;
       the catalogue records gateways; a shared lock on expired data blocks reads;
       validation notices expired hash fields and listed keys before they are reclaimed
15     incarnations rise by random steps; members record each other's progress; a script can
       stop a shard's clock; an entry rejects a time that only its log has passed; a backup's
       runs are ordered by log position
16     replicas and cursors can tell two histories apart; the version of a key in a
       backend depends on its content; relays mark the errors of scripts;
       a backend deletes the pages of a flush;
       a step of an index build covers a limited range of hashes;
       urgent moves of leaders are announced
====== =============================================================================

A node reads several formats and writes one: the one that is active in the metadata group. The cluster
advances when an upgrade is finalized (`comity.node.control.cluster_version`). The format is recorded once per
WAL segment and in the meta record of a state or snapshot, and peers exchange their supported range in the
handshake. So messages and most records need no version of their own. Log entries have one from format 8 on.

A new format gets a line above and the next number in `SUPPORTED`. Each behaviour that it changes gets its own
`WITH_` constant. Fields may be appended to a message or record without a new format, provided that nodes that
do not know them can ignore them. A speculative run never commits in a log entry of an older format than its
own (`comity.store.scripts.effects`), so a changed command needs nothing but its constant.
"""

from __future__ import annotations

from typing import NamedTuple

from comity.formats import phrases

UNNUMBERED = 0
"""A marker, not a format. A node announces it as its oldest format if its cluster has data from the first
release, which wrote format 1 without a number, and the upgrade is not finalized.

This distinguishes such a cluster from a new one. Both are at format 1, but only a new cluster may advance
without `comity upgrade finalize`.
"""
FIRST = 1
"""The initial format. Each `WITH_` constant is the first format that has its feature."""
WITH_COLLECTIONS = 3
WITH_SHARDS = 4
WITH_TRANSACTIONS = 5
WITH_SETTINGS_HISTORY = 6
WITH_ENGINES = 7
WITH_ENTRY_FORMATS = 8

WITH_DATABASES = 9
WITH_BACKUP_BUNDLES = 9
WITH_CORRECTED_PARSING = 9
WITH_EXPORTS = 9
WITH_GEO_POLYGONS = 9
WITH_GROUP_LOCKS = 9
WITH_HIDDEN_PROBE_KEYS = 9
WITH_INTERNAL_ARITY_ERRORS = 9
WITH_LARGE_REQUESTS = 9
WITH_LEADERLESS_FLUSHES = 9
WITH_LONG_SCRIPTS = 9
WITH_MISSING_KEY_READS = 9
WITH_NEWER_ACL_RULES = 9
WITH_NONNEGATIVE_IDLE_TIMES = 9
WITH_PARSED_STREAM_KEYS = 9
WITH_PEER_CLIENT_LISTS = 9
WITH_REDIS_8_COMMANDS = 9
WITH_REDIS_8_RDB_TYPES = 9
WITH_RUN_FORMATS = 9
WITH_SCRIPT_CLOCKS = 9
WITH_SENTINEL_PORTS = 9
WITH_SHORT_CURSORS = 9
WITH_SPARSE_HYPERLOGLOGS = 9
WITH_SUBSCRIBER_COUNTS = 9

WITH_WHOLE_REQUESTS = 10
WITH_REPLICA_COUNTS = 10
WITH_CHARTER_FORMATS = 10
WITH_INSERTION_ORDER = 10
WITH_VALIDATED_LISTINGS = 10
WITH_CORRECTED_REPLIES = 10
WITH_BLOOM_FILTERS = 10
WITH_EXACT_WATCHES = 10
WITH_LARGE_COLLECTIONS = 10
WITH_PAGED_STRINGS = 10
WITH_ACCESS_REPORTS = 10
WITH_REPAIR = 10
WITH_STALL_NOTICES = 10
WITH_PARTIAL_RELAYS = 10
WITH_REPLICA_COMPARISON = 10
WITH_DESTRUCTIVE_EVENTS = 10
WITH_CHANGE_FEED = 10
WITH_SHORT_BACKLENS = 10
WITH_WRITE_STATE = 10
WITH_JSON = 10
WITH_SEARCH = 10

WITH_BACKLOG = 11
WITH_EXACT_LUA = 11
WITH_CONNECTION_SETTINGS = 11
WITH_RELAYED_EVENTS = 11
WITH_REPAIR_WINDOW = 11
WITH_RELAY_PROGRESS = 11
WITH_TICKETS = 11
WITH_PINS = 11
WITH_RECORD_BLOCKS = 11
WITH_SHARED_READS = 11
WITH_PAGED_CRDTS = 11
WITH_SIBLING_CONTEXTS = 11
WITH_EARLY_RECREATION = 11
WITH_SNAPSHOT_REPLIES = 11
WITH_SCRIPT_EXCHANGE = 11
WITH_FLOW_CONTROL = 11
WITH_KEY_SUBSCRIPTIONS = 11
WITH_KEY_CLAIMS = 11
WITH_STORED_CATALOGUE = 11
WITH_OUTCOME_QUERIES = 11
WITH_CROSS_SHARD_RECEIPTS = 11
WITH_DISTANT_BACKUPS = 11
WITH_INDEXING_LIMITS = 11
WITH_UNINDEXED_HIDDEN_KEYS = 11
WITH_PACED_CLEANUP = 11
WITH_STAGED_RESYNC = 11
WITH_PAXOS_CATCH_UP = 11
WITH_NAMED_BLOCKS = 11
WITH_FULL_TEXT = 11

WITH_TEMPORARY_INDEXES = 12
WITH_UNWANTED_RELAYS = 12
WITH_DROPPED_STEMS = 12
WITH_DEFERRED_INDEXING = 12
WITH_KEY_SET_STAMPS = 12
WITH_BACKEND_TRANSACTIONS = 12
WITH_BACKEND_NOTICES = 12

WITH_SENTINEL_PROBES = 13
WITH_BACKEND_DESCRIPTIONS = 13
WITH_PROCESS_RECEIPTS = 13
WITH_ROW_CACHE = 13
WITH_PAUSE_REQUESTS = 13
WITH_MERGED_FLUSHES = 13
WITH_FULL_SHARD_NOTICES = 13
WITH_CONTINUED_BACKUPS = 13

WITH_TRANSACTION_SESSIONS = 14
WITH_GATEWAYS = 14
WITH_LOCKED_EXPIRY = 14

WITH_RANDOM_INCARNATIONS = 15
WITH_STOPPED_CLOCKS = 15
WITH_PROGRESS_RECORDS = 15
WITH_PASSED_TIMES = 15
WITH_SHARED_SCRIPTS = 15
WITH_ONLY_KEY_LOCKS = 15
WITH_JOINED_REPLIES = 15
WITH_COMMITTED_TERMS = 16

WITH_FEED_DIGESTS = 16
WITH_CONTENT_VERSIONS = 16
WITH_FLUSH_PAGES = 16
WITH_SCRIPT_FAILURES = 16
WITH_INDEXING_WINDOWS = 16
WITH_URGENT_MOVES = 16

REQUIRES_FINALIZE = phrases.REQUIRES_FINALIZE
"""The error text for a feature whose format is not active yet."""


def stopped_gateway_advice(node: int) -> str:
    """Return what to do about a member without a vote that keeps an upgrade from being finalized."""
    return (
        f"node {node} is unreachable; it is a gateway or learner, and must support the new format too: start "
        f"it with the new version, or run `comity member remove {node}` and add it later with a new ID"
    )


class Formats(NamedTuple):
    """The inclusive range of cluster formats that a node can read."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        oldest = max(self.oldest, FIRST)
        return f"formats {oldest} to {self.newest}" if self.newest > oldest else f"format {self.newest}"

    def include(self, number: int) -> bool:
        """Return True if format `number` is in this range."""
        return self.oldest <= number <= self.newest

    def unsupported_reason(self, number: int, what: str, reader: str = "this version of comity") -> str:
        """Return why `reader` cannot read `what` in format `number` and how to fix that, or "" if it can."""
        if self.include(number):
            return ""
        needed = "a newer version" if number > self.newest else "an intermediate version"
        return f"{what} has format {number}, and {reader} reads {self}; start {needed} of comity"


SUPPORTED = Formats(FIRST, 16)
"""The formats that this version of comity can read."""

UNANNOUNCED_FORMATS = Formats(FIRST, FIRST)
"""The formats assumed for a peer that announces none, because it predates format 2."""
