"""Makes threads, locks, `asyncio.run` and SQLite block in virtual time."""
