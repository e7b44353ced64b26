"""The folders that install a node or the backup as a systemd service on a host."""
