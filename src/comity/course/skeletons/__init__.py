"""What `comity new sheet` writes."""
