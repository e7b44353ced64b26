"""Stage 3: make sure that what a transaction has read or watched is still current."""
