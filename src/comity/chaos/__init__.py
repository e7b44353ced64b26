"""Chaos testing: fault injection on real processes, with recorded and checked client histories."""
