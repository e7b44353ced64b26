"""GEO fields. An index holds each point as a number, its geohash, and a query selects a circle."""
