"""Node and cluster status, alerts, and collection of traces from all nodes."""
