"""The web dashboard. `pages` serves the static files in `assets/`.

The page polls `/cluster` and computes all rates and percentiles in the browser, so viewers cost a node very
little. The charting library uPlot is bundled unmodified (MIT licence).
"""
