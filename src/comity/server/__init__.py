"""The asyncio I/O driver: sockets, files, threads and clocks around the sans-I/O node."""
