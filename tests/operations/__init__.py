"""The generated operator. See README.md."""
