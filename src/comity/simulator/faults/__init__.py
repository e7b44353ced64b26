"""Fault planning and injection."""
