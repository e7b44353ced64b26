"""Generators of the pictures and tables in the manual. `make docs-generate` runs them."""
