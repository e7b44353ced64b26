"""FT.AGGREGATE.

`syntax` reads the words, and `plan` checks them against the index. Shards only read rows (`shard_rows`). The
client's node merges those in key order (`feed`), passes them through the `stages`, and writes the reply
(`pipeline`), within a `budget`.

Shards could reduce their own rows, and send less. But then sums, first values and ties would depend on how
the keys are divided, and a cursor could not continue after a migration.
"""
