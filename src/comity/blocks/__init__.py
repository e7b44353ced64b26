"""comity's building blocks as a library; see docs/learning/building-blocks.md.

Each module is a small, stable interface over internal classes, which stay free to change. It checks
arguments, supplies defaults and converts units, and contains no algorithm of its own. Nothing else in comity
imports this package.
"""
