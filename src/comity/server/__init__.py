"""The asyncio I/O driver: sockets, files, threads and clocks around the sans-I/O node.

Start with `node`, which assembles a process, and `driver`, which performs the I/O that each turn requests.

| Subject | Main modules |
|---|---|
| Event loop | `host_loop`, `threads`, `time_slices`, `watchdog` |
| Settings | `config`, `config_file`, `keyspace_config`, `memory_budget` |
| Starting | `first_start`, `joining`, `expectations`, `bootstrap_wait`, `replacement` |
| Redis port | `listener`, `clients`, `backlogs`, `lingering_close` |
| Peer port | `peer_client`, `peer_server`, `peer_auth`, `cluster_key` |
| Admin port | `admin`, `http`, `probes` |
| Data directory | `datadir`, `wal_files`, `wal_mark`, `sync_policy`, `segment_store`, `headroom`, `ballast` |
| Keys and certificates | `tls`, `tls_transport`, `certificates`, `pki_dir`, `encryption`, `charters` |
| External backends | `external`, `engine_calls`, `disposable`, `backend_config` |
| Embedded mode | `embedded`, `embedded_*` |
| Reports | `audit`, `notifier`, `tracing`, `resources` |
"""
