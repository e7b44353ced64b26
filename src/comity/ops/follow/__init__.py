"""Continuous import: keeps a destination equal to a running source, for a cutover or a standby."""
