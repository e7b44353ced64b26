"""What features beside plain commands cost, as ratios to a peer in the same run."""
