"""Replicas of log-replicated groups."""
