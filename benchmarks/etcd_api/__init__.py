"""What etcd's API costs beside etcd, and how its clients affect others: `python -m benchmarks.etcd_api`."""
