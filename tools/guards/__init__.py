"""Measures the tests by disabling a random sample of the conditions that guard data."""
