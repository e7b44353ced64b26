"""Units of time and size. The suffix of a time is the unit that it is counted in."""

MICROSECOND_NS = 1_000
MILLISECOND_NS = 1_000_000
SECOND_NS = 1_000_000_000
MINUTE_NS = 60 * SECOND_NS
HOUR_NS = 60 * MINUTE_NS
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
HOUR_S = 3600
DAY_S = 24 * HOUR_S

KIB = 1 << 10
MIB = 1 << 20
