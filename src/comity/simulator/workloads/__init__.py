"""Simulated clients and the operations that they send."""
