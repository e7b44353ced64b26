"""Runs the real backup process, with all its threads, beside a simulated cluster.

`machine` supplies its clocks, threads and disk, `links` its connections, and `bucket` its target.
`site` starts and restarts it, and records what it claims. `faults` makes each of these misbehave,
and `steps` fails single steps. `rules` judges each change of the bucket, whose content `ledger` knows.
`conduct` demands a cause for each setback.

Many of the backup's bugs appear only during a migration, a transaction or a flush, so these run together. The
simulator replaces only `Nodes`, `Target` and `Runtime`, and each thread is a greenlet. Threads switch only
when they wait, and the transfer pool runs one request at a time, so a race between two statements is not
found.

As a state machine or coroutines, the backup would also need new restores and clients for its targets. A
driver that calls its parts in turn would miss the races in the real loop. Real threads would switch through
the operating system, and cannot be killed while they wait.
"""
