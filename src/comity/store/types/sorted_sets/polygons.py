"""The polygons of GEOSEARCH BYPOLYGON. As in Valkey, an edge is straight in longitude and latitude."""

import math

Position = tuple[float, float]
"""(longitude, latitude) in degrees."""


class Polygon:
    """A closed polygon. `centroid` is the point from which a search measures distances."""

    def __init__(self, vertices: list[Position]) -> None:
        self.edges = list(zip(vertices, [vertices[-1], *vertices[:-1]], strict=True))
        longitudes, latitudes = zip(*vertices, strict=True)
        self.west, self.east = min(longitudes), max(longitudes)
        self.south, self.north = min(latitudes), max(latitudes)
        self.centroid = _mean_on_sphere(vertices)

    def contains(self, position: Position) -> bool:
        """Return True if a ray from `position` to the east crosses an odd number of edges."""
        x, y = position
        if not (self.west <= x <= self.east and self.south <= y <= self.north):
            return False
        inside = False
        for (x1, y1), (x2, y2) in self.edges:
            if (y1 > y) != (y2 > y) and x < (x2 - x1) * (y - y1) / (y2 - y1) + x1:
                inside = not inside
        return inside


def _mean_on_sphere(vertices: list[Position]) -> Position:
    x = y = z = 0.0
    for longitude, latitude in (map(math.radians, vertex) for vertex in vertices):
        x += math.cos(latitude) * math.cos(longitude)
        y += math.cos(latitude) * math.sin(longitude)
        z += math.sin(latitude)
    return math.degrees(math.atan2(y, x)), math.degrees(math.atan2(z, math.sqrt(x * x + y * y)))
