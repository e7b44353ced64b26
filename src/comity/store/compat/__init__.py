"""Redis's conventions: arguments, replies, glob patterns, cursors and float arithmetic."""
