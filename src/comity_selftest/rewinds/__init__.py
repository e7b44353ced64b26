"""The rewind workload: the servers go back to earlier copies, and others remember the abandoned history."""
