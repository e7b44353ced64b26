"""Observability: structured log events (`log`) and Prometheus metrics (`metrics`).

This package only formats what a node records, and imports nothing else from comity. Add a new counter in
`node/runtime/metrics.py`, and other kinds of metrics in `metrics` here.
"""
