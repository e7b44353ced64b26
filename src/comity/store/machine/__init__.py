"""The state machine, which applies a group's log, and the parts that surround the execution of commands.

Start with `state_machine.py`.

    Applying entries         state_machine, byzantine_machine, lock_checks
    Executing once           batch_dedup, ticket_records
    Time in the log          passed_times, rewind
    Following key changes    relays, notifications, recorder, reporter, migration_cursor
    Search indexes           indexer, deferred_indexing
    Fetching records ahead   footprint, rehearsal
    Long reads               long_read, long_transaction, trial_reads
    Storing and comparing    storage, digest, stored_digest
    Eviction                 access_tracker
"""
