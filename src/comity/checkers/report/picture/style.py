"""The CSS of history pictures. Styles common to all pictures are in `comity.drawing.svg`."""

STYLE = (
    "text{font-size:13px;fill:#212529}.dim{font-size:12px;fill:#495057}.name{font-weight:600}"
    ".lane{stroke:#dee2e6;stroke-width:1.5}.axis{stroke:#adb5bd;fill:none;stroke-width:1.3}"
    ".label{font-family:ui-monospace,SFMono-Regular,Menlo,Consolas,'DejaVu Sans Mono',monospace;"
    "white-space:pre}.bar{fill:#e6eefb;stroke:#7d9fd3;stroke-width:1.4}"
    ".aside .bar{fill:#f1f3f5;stroke:#ced4da}.aside .label{fill:#868e96}"
    ".marked .bar{fill:#fff1cc;stroke:#d39a1d;stroke-width:1.8}"
    ".stuck .bar{fill:#fde3e1;stroke:#d13a35;stroke-width:1.8}.stuck .label{fill:#8d1b18}"
    ".info .bar{stroke-dasharray:6 4}.fail .bar{fill-opacity:.35;stroke-dasharray:2 3}"
    ".fail .label{fill:#868e96;text-decoration:line-through}.badge{fill:#2563c9;stroke:#fff;stroke-width:2}"
    ".number{font-size:11px;font-weight:700;fill:white;text-anchor:middle}"
    ".cross{fill:#d13a35;stroke:#fff;stroke-width:2}.tick{stroke:white;stroke-width:2;stroke-linecap:round}"
    ".halo{fill:none;stroke:#fff;stroke-width:6}.arrow{fill:none;stroke:#d13a35;stroke-width:2}"
    ".head{fill:#d13a35}.gaveup{stroke:#7d9fd3;stroke-width:1.4}"
    ".chip{fill:#fff;stroke:#d13a35;stroke-width:1.2}"
    ".kind{font-size:12px;font-weight:600;fill:#b3261e;text-anchor:middle}"
    ".good{fill:#e2f5e9;stroke:#5bb37f}.goodword{font-weight:600;fill:#17693a}"
    ".bad{fill:#fde3e1;stroke:#e0807c}.badword{font-weight:600;fill:#a3211c}"
    ".open{fill:#fff1cc;stroke:#d39a1d}.openword{font-weight:600;fill:#7a5500}"
    ".break{stroke:#adb5bd;stroke-width:2;stroke-dasharray:2 5}"
    ".fault{stroke:#c2410c;stroke-width:1.2;stroke-dasharray:3 4}.faultword{font-size:12px;fill:#c2410c}"
)

DARK = {
    "#e6eefb": "#1f3150",
    "#7d9fd3": "#6a92d4",
    "#fff1cc": "#43340f",
    "#d39a1d": "#d9a62e",
    "#fde3e1": "#4a1c1d",
    "#d13a35": "#f0605a",
    "#8d1b18": "#ffc9c5",
    "#2563c9": "#3b7ae0",
    "#b3261e": "#ff9a94",
    "#e2f5e9": "#143324",
    "#5bb37f": "#3f8f61",
    "#17693a": "#8fe0b0",
    "#e0807c": "#b5524e",
    "#a3211c": "#ffb3ae",
    "#7a5500": "#ffdf91",
    "#c2410c": "#fb8b4b",
}
"""Maps light-mode colours to dark-mode colours, in addition to the common mapping."""
