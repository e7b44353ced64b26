"""Observability: structured log events (`log`), Prometheus metrics (`metrics`) and W3C `trace_context`.

This package only formats what a node records, and imports nothing else from comity. Add a new counter in
`node/runtime/metrics.py`, and other kinds of metrics in `metrics` here.
"""
