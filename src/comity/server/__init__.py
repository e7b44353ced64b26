"""The asyncio I/O driver: sockets, files, threads and clocks around the sans-I/O node.

Start with `node.py`, which assembles a process, and `driver.py`, which performs the I/O that each turn
requests. The larger parts have a folder each:

    disk/       the data directory, and the write-ahead log in it
    peers/      the connections between nodes
    admin/      the HTTP port: status, probes, the dashboard and the key browser
    embedded/   `comity.open`, a node inside the caller's process
    external/   the drivers of external backends
    otlp/       the protocol in which spans are exported

The other modules, by subject:

    Event loop        host_loop, threads, time_slices, watchdog
    Settings          config, config_file, keyspace_config
    Starting          first_start, joining, raising, expectations, replacement, errors
    Redis port        listener, clients, backlogs, lingering_close, lost_connections
    Keys and TLS      tls, tls_transport, certificates, pki_dir, encryption, charters
    Memory            memory, memory_budget, memory_task
    Backends          engine_calls, disposable, backend_config, backend_url
    Child processes   export_processes, forked_rocksdb
    Reports           audit, notifier, tracing, http_client, resources, process_info, front_check

`config`, `encryption`, `errors` and `node` cannot move, because `comity deploy` of other releases imports
them; see `comity.ops.deploy.remote`.
"""
