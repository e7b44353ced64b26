"""Operator tools that work on a running cluster: local clusters, import, probe, doctor and rebuild."""
