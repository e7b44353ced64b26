"""The internal thresholds that a seed may shrink, so that ten elements reach the code that 200,000 reach in
production. No reply may depend on any of them.
"""

from comity.replica import SeededRng

THRESHOLDS: dict[str, tuple[int, ...]] = {
    # Work budgets
    "ReplicatedLimits.visited_per_entry": (1, 8, 40),
    "ReplicatedLimits.made_per_entry": (1, 60, 600),
    "ReplicatedLimits.reclaimed_per_entry": (1,),
    "node.host.APPLY_BYTES_PER_TURN": (256,),
    "node.txn.execute.replica.MAX_BATCH_WORK": (3000, 20_000),
    # Batches
    "NodeLimits.batch_commands": (2, 5),
    "NodeLimits.batch_bytes": (64, 4096),
    "NodeLimits.batch_ahead_commands": (4, 256),
    "node.txn.execute.queue.MAX_BATCH_REQUESTS": (2,),
    "node.txn.execute.rotation.MAX_WAIT_NS": (2_000_000,),
    "node.txn.retries.CONFLICTS_BEFORE_HOLD": (1,),
    "node.txn.commit.one_group.MIN_REPLIES_SENT_FIRST": (2,),
    "node.txn.route.scripts.MAX_PROXIED_SCRIPTS": (2,),
    "node.txn.commit.plans.MAX_BATCHED_TXN_BYTES": (40,),
    "node.txn.commit.wait_queue.MAX_BATCH_TXNS": (2,),
    "node.txn.commit.wait_queue.MAX_SCANNED_TXNS": (1,),
    "node.txn.retries.LOCK_FREE_ATTEMPTS": (1,),
    "node.dispatch.dispatcher.MIN_FAST_PATH_COMMANDS": (2,),
    "node.dispatch.scatter_gather.MAX_CONCURRENT_PARTS": (1,),
    "node.dispatch.flushes.flush.BATCH_KEYS": (1,),
    "node.groups.log.gathering.MIN_BUSY_COMMANDS": (1,),
    "node.groups.log.confirmations.MIN_HOLDING_READS": (1,),
    "node.groups.log.waves.MIN_WAVE_COMMANDS": (2,),
    "node.fast_path.entry.MAX_STEP_ENVELOPES": (1,),
    "store.scripts.net_writes.MIN_MERGED_COMMANDS": (2,),
    # Trees and caches
    "ReplicatedLimits.node_entries": (8, 128),
    "StoreLimits.cache_bytes": (1000,),
    "store.values.balance.MAX_LEAF_BYTES": (64,),
    "store.values.paged_string.PAGE_BYTES": (1, 2, 3),
    "store.values.paged_string.MAX_WHOLE_BYTES": (0, 2, 4),
    "store.values.paged_string.MAX_EDITED_WHOLE_BYTES": (0, 1, 3),
    "store.machine.state_machine.PREFETCH_THRESHOLD_MISSES": (0,),
    "store.values.tree.MIN_BATCH_ENTRIES": (1, 2),
    "store.values.tree.MAX_BATCH_SPREAD": (2,),
    "store.values.rows.STEPS_PER_REPORT": (0, 1),
    "store.values.value.REBUILD_RATIO": (0, 1),
    "store.types.large_sort.RUN_ITEMS": (2,),
    "store.types.large_sort.MIN_SELECTION_RATIO": (1,),
    "store.types.large_sort.SAMPLES_PER_RUN": (1,),
    "store.types.set_algebra.STEP_MEMBERS": (2,),
    "store.types.streams.pel.STEP_IDS": (2,),
    "store.types.lists.commands.SCAN_STEP_ELEMENTS": (3,),
    "node.txn.route.pipelines.MIN_WAITS": (1,),
    "node.txn.route.pipelines.MIN_WAITS_WITH_LOCKS": (1, 2),
    "store.script_forms.MAX_DRAFT_BYTES": (24, 120),
    "store.types.lists.drafts.READ_AHEAD_ELEMENTS": (2,),
    "store.types.lists.drafts.MAX_SEARCHED_ELEMENTS": (4,),
    "store.types.lists.drafts.MAX_REWRITTEN_ELEMENTS_PER_WRITE": (1,),
    # WATCH. The blocks still hold more deletions than a round makes.
    "store.state.deletions.WATCH_BUCKETS": (1, 4),
    "store.state.deletions.BLOCK_KEYS": (8,),
    # Partial fetches
    "store.commands.patches.LARGE_BYTES": (1, 1, 500),
    "store.commands.migration.PART_BYTES": (40,),
    "store.scripts.fetched_keys.EXCERPTS_BEFORE_WHOLE_FETCH": (1, 2),
    "store.scripts.fetched_keys.MAX_EXCERPTS": (3,),
    "store.scripts.fetched_keys.CHEAP_FETCH_BYTES": (1,),
    "node.txn.execute.fetched.MAX_BORROWED_BYTES": (1, 2000),
    # Long scripts
    "short scripts.slice_work": (4000, 30_000, 30_000),
    "short scripts.reply_lines": (12,),
    "long scripts.slice_work": (10_000, 40_000),
    "node.txn.lua.long_scripts.MAX_RUNNING_SCRIPTS": (1,),
    "store.scripts.lua.MAX_VARARGS": (8,),
    "store.scripts.lua.MAX_UNPACKED_BYTES": (16, 40),
    "store.scripts.lua.MAX_UNSLICED_ELEMENTS": (6,),
    "store.scripts.lua.RESULT_ELEMENTS_PER_SLICE": (8,),
    "store.script_forms.MAX_DIRECT_ELEMENTS": (2,),
    "store.scripts.lua.MAX_CACHED_SOURCE_BYTES": (100,),
    # Buffers
    "NodeLimits.connection_commands": (3,),
    "node.clients.manager.READ_BYTES_PER_TURN": (64,),
    "node.clients.manager.UNCOUNTED_INPUT_BYTES": (64,),
    "node.dispatch.client_input.MAX_QUEUE_BYTES": (64,),
    "node.clients.connection.EXACT_SIZE_THRESHOLD_BYTES": (32,),
    "node.dispatch.tracking.MAX_EVICTED_KEYS": (1,),
    "node.dispatch.proxy_server.PARTIAL_AFTER_BYTES": (1, 20),
    "node.groups.relay_queues.MIN_BUSY_COMMANDS": (1, 1, 2),
    "node.groups.relay_queues.MIN_BATCHED_GROUPS": (1,),
    "node.groups.relay_queues.BATCHING_PAUSE_NS": (1,),
    "node.groups.relay_pool.MAX_SHARED_COMMANDS": (3,),
    # JSON and search
    "store.types.json.stored.PIECE_BYTES": (7, 40),
    "store.machine.indexer.KEYS_PER_UPDATE": (1, 2),
    "store.machine.indexer.STEP_VISITS": (1, 60),
    "store.search.upkeep.MAX_PENDING_TERMS": (1,),
    "store.search.upkeep.WINDOW_TERMS": (2,),
    "store.search.upkeep.MAX_STORED_SORT_BYTES": (4,),
    "store.search.key_sets.CHUNK_KEYS": (2,),
    "store.search.key_sets.COMPARED_KEYS": (1,),
    "store.search.ordering.BACKWARD_ENTRIES": (2,),
    "store.search.effort.EFFORT_PER_STEP": (1,),
    "store.search.results.MAX_WASTED_CONTENTS": (0,),
    "store.search.results.WINDOW_MARGIN": (0,),
    "store.search.vectors.MAX_INLINE_VECTORS": (2,),
    "StoreLimits.vector_cache_bytes": (1000,),
}
"""The small values of each threshold: a module's constant, or a field of some limits."""

FIRST_BATCH_ROWS = "store.search.aggregation.feed.FIRST_ROWS"
"""A threshold that only seeds with searches draw."""
INDEXING_THRESHOLDS: dict[str, tuple[int, ...]] = {
    "store.machine.indexer.INLINE_VISITS": (0, 60),
    "store.machine.deferred_indexing.DEFERRED_STEP_VISITS": (1, 100, 1000),
}
"""The thresholds that some seeds with searches shrink, so that their log entries defer indexing."""
SLOW_HARDWARE_THRESHOLDS: dict[str, tuple[int, ...]] = {
    "node.clients.pacing.LIGHT_BYTES": (20, 200),
    "node.clients.pacing.PARSE_AHEAD_BYTES": (20, 200),
    "node.clients.admission_window.INITIAL_BATCHES": (0, 4),
    "node.groups.log.read_slices.FIRST_STEP_COMMANDS": (1, 3),
    "StoreLimits.cache_bytes": (300, 1000),
    "NodeLimits.flush_bytes": (200, 1000),
    "node.groups.log.read_ahead.MAX_ROUNDS": (1, 2, 10),
    "node.runtime.disk_reads.READER_THREADS": (1, 32),
    "node.txn.lua.cold_keys.MAX_RESTARTS": (1, 100),
}
"""The thresholds that every seed with slow hardware shrinks."""
LONG_REQUEST_THRESHOLDS: dict[str, tuple[int, ...]] = {
    "store.machine.trial_reads.LARGE_ELEMENTS": (2, 5),
    "store.machine.trial_reads.LARGE_BYTES": (20, 200),
    "store.machine.trial_reads.MAX_TRIAL_BYTES": (1, 200),
    "store.machine.long_read.MAX_LOADED_KEYS": (1, 3),
    "store.types.json.piecewise.PIECE_BYTES": (1, 12),
    "store.search.aggregation.budget.SLICE_WORK": (2, 64),
    "node.txn.execute.on_view.MIN_COMMANDS": (1, 3),
    "node.txn.execute.on_view.MIN_LISTED_KEYS": (1, 8),
    "node.txn.execute.on_view.COMMANDS_PER_PART": (1, 2),
    "node.txn.execute.on_view.MAX_WATCHES": (1, 2),
    "node.txn.route.multi.QUEUED_PER_TURN": (2, 3),
}
"""The thresholds from which a request leaves the log or runs in slices. They have their own random stream."""

BACKEND_THRESHOLDS: dict[str, tuple[int, ...]] = {
    "ReplicatedLimits.node_entries": (4,),
    "store.values.balance.MAX_LEAF_BYTES": (64,),
    "node.groups.external.executor.CHEAP_COLLECTION_BYTES": (0, 0, 20),
    "node.groups.external.executor.MAX_LIKELY_NODES": (1, 3),
    "protocols.engine.batches.CONFLICTS_BEFORE_HALVING": (0,),
    "protocols.engine.contract.ANSWER_BYTES": (30, 500),
    "protocols.engine.core.GATHER_NS": (0,),
    "protocols.engine.core.MAX_SHARED_ROUNDS": (1, 2),
}
"""The thresholds of which a seed with an external backend shrinks most."""
ROW_CACHE_THRESHOLDS: dict[str, tuple[int, ...]] = {
    "node.groups.external.row_cache.READS_UNTIL_TRUSTED": (0, 0, 0, 1, 8),
}
"""The thresholds that every seed with a backend like PostgreSQL draws."""


def draw_thresholds(stream: SeededRng) -> dict[str, int]:
    """Return small values for a random subset of the thresholds."""
    share = stream.pick((0.2, 0.5, 0.5, 0.8))
    return {name: stream.pick(values) for name, values in THRESHOLDS.items() if stream.chance(share)}
