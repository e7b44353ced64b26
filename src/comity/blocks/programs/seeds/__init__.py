"""Runs a test with many seeds, and reports and shrinks a failure."""
