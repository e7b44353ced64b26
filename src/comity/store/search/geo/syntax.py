"""The circle of `@field:[longitude latitude radius unit]` and of GEOFILTER."""

from collections.abc import Sequence
from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.search.options import Options, shown
from comity.store.search.query import NOTHING, Condition, Within
from comity.store.state.index_definition import Field
from comity.store.types.sorted_sets.geohash import UNITS, is_valid


class Circle(NamedTuple):
    """A circle as a client has written it."""

    longitude: float
    latitude: float
    radius: float
    unit: bytes

    def condition(self, fields: Sequence[Field], field: int) -> Condition:
        """Return the condition that a GEO field has a point in the circle, or raise `CommandError`.

        As in Redis, a center that is closer to a pole than any point can be matches nothing.
        """
        if (unit_m := UNITS.get(self.unit.lower())) is None:
            raise CommandError(b"Invalid GeoFilter unit")
        if abs(self.longitude) > 180 or abs(self.latitude) > 90:
            raise CommandError(b"Invalid GeoFilter lat/lon")
        if self.radius <= 0:
            raise CommandError(b"Invalid GeoFilter radius")
        center = self.longitude, self.latitude
        can_match = fields[field].is_searchable and is_valid(center)
        return Within(field, center, self.radius * unit_m) if can_match else NOTHING


def read_geofilter(options: Options) -> tuple[bytes, Circle]:
    """Read the arguments of GEOFILTER: the name of a field, and a circle."""
    name = options.value(b"GEOFILTER")
    longitude, latitude, radius = map(options.number, (b"<lon>", b"<lat>", b"<radius>"))
    if (unit := options.value(b"GEOFILTER")).lower() not in UNITS:
        raise CommandError(b"Unknown distance unit %b" % shown(unit))
    return name, Circle(longitude, latitude, radius, unit)
