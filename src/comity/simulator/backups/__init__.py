"""Runs the real backup process, with all its threads, beside a simulated cluster.

`machine` supplies its clocks, threads and disk, `links` its connections, and `bucket` its target.
`site` starts and restarts it, and records what it claims. `faults` makes each of these misbehave,
and `steps` fails single steps. `rules` judges each change of the bucket, whose content `ledger` knows.
`conduct` demands a cause for each setback.
"""
