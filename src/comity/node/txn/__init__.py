"""Transactions and scripts, within one replication group and across several."""
