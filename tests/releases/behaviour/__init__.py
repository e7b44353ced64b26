"""Runs the tests of a release that use only its public names against the current code."""
