"""Strings, and the bitmaps and HyperLogLogs that are stored in them."""
