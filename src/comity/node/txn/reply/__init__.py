"""Stage 5: answer the client, in the order of its commands."""
