"""The queue workload: workers with several connections, whose nodes are restarted gracefully."""
