"""The pooling logic that the client and `comity.blocks.pools` share.

It is written once, as coroutines. With a `ThreadWaiter` they block and never suspend, and `blocking` runs
them without an event loop. With a `TaskWaiter` they are awaited. `fair_pool` has the bound and the queue.
"""
