"""The web dashboard. `pages` serves the static files in `assets/`, and `actions` decides on the buttons.

The page polls `/cluster` and computes all rates and percentiles in the browser, so viewers cost a node very
little. The charting library uPlot is bundled unmodified (MIT licence).

Server-side templates would add dependencies, and render HTML while clients wait. A central collector would be
another service, and could be down when it is needed most.
"""
