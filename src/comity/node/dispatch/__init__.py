"""What a node does for a back-up: it keeps what it has applied until that is fetched, stands at a barrier for
a moment, and lends snapshots. Everything else happens in another process: see `comity.backup`."""
