"""The cluster formats up to 17 at which a command or the stored state changed.

No node runs in an older format, but three things keep theirs: a log entry, which a lagging follower or a
restore must apply as the other replicas did; stored state; and a Byzantine keyspace, which runs in the format
of its charter. So these constants never change or go away, and the handlers keep their gates.

Each constant is the first format with the behaviour beside it, and has a row in
`tests/unit/store/test_old_formats.py`. The gates of a running node are in `comity.formats.versions`. An
import contract names the few modules outside the store that may use this one.
"""

WITH_COLLECTIONS = 3  # Hashes, lists, sets, sorted sets and streams; the meta record has their weight.
WITH_SHARDS = 4  # The meta record says whether a migration has frozen the group.
WITH_TRANSACTIONS = 5  # The meta record holds the votes of cross-shard transactions.
WITH_ENGINES = 7  # The rules of an entry that names no format.
WITH_ENTRY_FORMATS = 8  # Entries name their format; digests for CLIENT ONCE; limits count only visits.

WITH_CORRECTED_PARSING = 9  # An empty hash field is no number; hexadecimal timeouts; BITPOS checks its unit.
WITH_GEO_POLYGONS = 9  # GEOSEARCH takes BYPOLYGON.
WITH_GROUP_LOCKS = 9  # A vote for a flush or a listing locks the whole group.
WITH_HIDDEN_PROBE_KEYS = 9  # The replies that CLIENT ONCE stores leave out the keys of the probe.
WITH_INTERNAL_ARITY_ERRORS = 9  # An internal command with a wrong arity does not end its transaction.
WITH_LARGE_REQUESTS = 9  # An entry names the limit on strings; a transaction's budgets grow with its length.
WITH_LONG_SCRIPTS = 9  # The writes of a script are exempt from the budgets of their entry.
WITH_NONNEGATIVE_IDLE_TIMES = 9  # A delivery in the future is idle for 0 ms.
WITH_PARSED_STREAM_KEYS = 9  # A group or consumer can be named STREAMS.
WITH_REDIS_8_COMMANDS = 9  # The commands and options of Redis 8 and Valkey 9.
WITH_REDIS_8_RDB_TYPES = 9  # DUMP and RESTORE know the TTLs of fields, zipmaps and newer streams.
WITH_RUN_FORMATS = 9  # A speculative run and a vote name their format.
WITH_SCRIPT_CLOCKS = 9  # A run ahead of the log's time does not commit; reads can ignore deletions.
WITH_SHORT_CURSORS = 9  # The cursors of the SCAN family are below 2^46.
WITH_SPARSE_HYPERLOGLOGS = 9  # A small HyperLogLog is stored sparse.

WITH_BLOOM_FILTERS = 10  # The BF commands and their type.
WITH_CHANGE_FEED = 10  # A group can record its changes.
WITH_CHARTER_FORMATS = 10  # A Byzantine keyspace rejects every nested internal command.
WITH_CORRECTED_REPLIES = 10  # Redis's results for SORT, LMOVE, LCS, scans, sorted sets and streams.
WITH_EXACT_WATCHES = 10  # WATCH overlooks the writes that Redis's does, and the deletions of other keys.
WITH_INSERTION_ORDER = 10  # Small hashes and sets keep their order of insertion.
WITH_JSON = 10  # The JSON commands and their type.
WITH_LARGE_COLLECTIONS = 10  # An entry names the limit on elements, which is in the millions.
WITH_PAGED_STRINGS = 10  # A large string that is edited is stored in pages.
WITH_SEARCH = 10  # A group can have search indexes.
WITH_SHORT_BACKLENS = 10  # DUMP and RESTORE encode the lengths in listpacks as Redis does.
WITH_VALIDATED_LISTINGS = 10  # A run commits only if the keys that it has listed are the same.
WITH_WHOLE_REQUESTS = 10  # A transaction runs whole, whatever shares its entry.

WITH_FULL_TEXT = 11  # Regular expressions in JSON paths; unrelated indexes cost an entry no work.
WITH_INDEXING_LIMITS = 11  # A transaction indexes each key once, which counts toward its limit.
WITH_PACED_CLEANUP = 11  # An entry reclaims more expired keys under load; an eviction skips locked keys.
WITH_RECORD_BLOCKS = 11  # COMITY.LOAD and COMITY.RESTORE.
WITH_SNAPSHOT_REPLIES = 11  # The state keeps the replies to each node's latest batches.
WITH_TICKETS = 11  # COMITY.SETTLE.
WITH_UNINDEXED_HIDDEN_KEYS = 11  # No index holds the keys of the probe.

WITH_BACKEND_TRANSACTIONS = 12  # COMITY.COMMIT.
WITH_DEFERRED_INDEXING = 12  # Later entries index a large write.
WITH_KEY_SET_STAMPS = 12  # A stamp of the set of keys validates a listing.

WITH_MERGED_FLUSHES = 13  # COMITY.MARKERS.

WITH_GATEWAYS = 14  # COMITY.DROPREPLIES.
WITH_LOCKED_EXPIRY = 14  # Validation and shared locks notice expired data before it is reclaimed.
WITH_TRANSACTION_SESSIONS = 14  # A repeated prepare keeps its vote when the client's session has moved on.

WITH_JOINED_REPLIES = 15  # A retried transaction joins the replies that its commands have stored.
WITH_PASSED_TIMES = 15  # An entry rejects a time that only its log has passed.

WITH_FEED_DIGESTS = 16  # The records of a change feed have digests.
WITH_INDEXING_WINDOWS = 16  # A step of an index build covers a limited range of hashes.

WITH_ABORTING_LIMITS = 17  # Every limit that is lower than Redis's aborts its whole transaction.
WITH_BIT_LIMIT_ERROR = 17  # A bit beyond the limit on strings can be read; a write names the limit.
WITH_CURSOR_ORDERS = 17  # A SCAN cursor names the order in which it visits the keys.
WITH_IDLE_TIME_ERROR = 17  # OBJECT IDLETIME is an error where no access times are kept.
WITH_LEASE_TTLS = 17  # COMITY.LEASE.
WITH_OVERSIZED_DOCUMENTS = 17  # COMITY.DELETEDOCS says whether oversized documents are left.
WITH_POSTINGS = 17  # A search index stores the postings of its words.
WITH_REPORTED_EVENTS = 17  # COMITY.REPORT; the effects of SPOP name that command.
WITH_REVISIONED_MAPS = 17  # The REV commands and their type.
WITH_SEARCH_SNAPSHOTS = 17  # COMITY.STAMP and COMITY.UNSTAMP.
WITH_SPARED_KEYSPACES = 17  # The catalogue marks the keyspaces that flushes spare.
WITH_STRICT_RANGE_OPTIONS = 17  # ZREVRANGE and its relatives reject REVERSED.
WITH_VALIDATED_COUNTS = 17  # COMITY.COUNT.
