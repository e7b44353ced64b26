"""Operator tools: local clusters, backup and recovery, rebuild, import, probe, doctor and benchmark."""
