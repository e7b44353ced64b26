"""The front: a stateless server of etcd's v3 API, which keeps its data in a revisioned map.

- `options.py`, `process.py`, `front.py`: the options of `comity etcd`, its process, and the assembly.
- `wire/`: gRPC and JSON on one port.
- `kv.py`, `ranges.py`, `leases.py`, `members.py`, `space.py`: the services. `errors.py` has their errors.
- `watch/`: the Watch service.
- `health.py`, `metrics.py`: the pages for probes and for Prometheus.
- `access.py`, `token_use.py`, `audit.py`: logins and permissions, the end of idle tokens, and audit records.
- `link.py`, `lanes.py`, `connections.py`: commands to the cluster, their batches and their connections.
- `place.py`, `store_id.py`: the map's keyspace, and the ID that clients see.
- `importing.py`, `import_source.py`: `comity import` from an etcd.
- `upkeep.py`, `space_options.py`: the store's quota and compaction, and their flags.
- `renumbering.py`: watches after `comity renumber`.
- `ticks.py`: the map's lease clock and its sweeps.
"""
