"""Compares a cluster with Valkey on generated commands."""
