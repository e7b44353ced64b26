"""The two flavors of RDB. They agree up to RDB version 11, and number their later types differently."""

from enum import Enum

FIRST_VALKEY_VERSION = 80


class Flavor(Enum):
    """The project whose type numbers and opcodes a file or a DUMP payload uses.

    The old flavors are only written. They differ in the back-lengths of listpacks; see `listpack`.
    """

    REDIS = "redis"
    VALKEY = "valkey"
    OLD_REDIS = "old-redis"
    OLD_VALKEY = "old-valkey"

    @property
    def is_valkey(self) -> bool:
        """Whether the type numbers are Valkey's."""
        return self in (Flavor.VALKEY, Flavor.OLD_VALKEY)

    @property
    def is_old(self) -> bool:
        """Whether this is for Redis before 8.8 or Valkey before 9.1."""
        return self in (Flavor.OLD_REDIS, Flavor.OLD_VALKEY)

    @property
    def field_ttl_version(self) -> int:
        """The first RDB version with hash field TTLs: that of Redis 7.4 or of Valkey 9.0."""
        return FIRST_VALKEY_VERSION if self.is_valkey else 12

    @property
    def field_ttl_type(self) -> int:
        """The RDB type that comity writes for a hash with field TTLs."""
        return 22 if self.is_valkey else 24


def flavor_of_version(version: int) -> Flavor:
    """Return the flavor of an RDB version. Valkey 7 and 8 write Redis's."""
    return Flavor.VALKEY if version >= FIRST_VALKEY_VERSION else Flavor.REDIS
