"""The local cluster that `comity up` runs as child processes."""
