"""Helpers for the SVG diagrams that comity generates."""
