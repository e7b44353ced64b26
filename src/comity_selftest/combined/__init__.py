"""The combined workload: transactions, retries, expiry, migrations, flushes, swaps and a backup at once.

Each write leaves its own number in its keys, so any state shows which writes it has. `plan` generates the
actions, and `clients` performs them. `history` judges a state by what the clients saw, and `restores` gives
it every recovery point and every undo. `wrong_values` judges what was copied from a diverged replica.
`store` adds an etcd store.
"""
