"""Each life's own modules, environment and streams, and what a command or name runs."""
