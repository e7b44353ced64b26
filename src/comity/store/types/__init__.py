"""The Redis data types. Each module defines the storage layout and the commands of one type."""
