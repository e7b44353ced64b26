"""The procedures behind `comity restore`, `comity recover` and `comity backup verify`."""
