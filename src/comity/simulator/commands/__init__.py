"""Draws random data commands, nested as clients nest them, and compares their replies."""
