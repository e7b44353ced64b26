"""A comity cluster as the source of a continuous import, read as backup segments.

    backup target -> from_target -,
                                   +-> inbox -> local_copy -> source
    nodes ---------> from_nodes --'

A thread receives segments into the `inbox`. The local copy stops only at complete recovery points,
so its shards always agree.
"""
