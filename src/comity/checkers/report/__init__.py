"""Renders check results for the terminal, as an SVG diagram, and as a self-contained HTML page."""
