"""Callbacks, the means to replace a function, and the draws of stalls and faults."""
