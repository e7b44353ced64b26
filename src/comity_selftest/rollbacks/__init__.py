"""The rollback workload: disks go back to an earlier copy, and no client may get a false reply."""
