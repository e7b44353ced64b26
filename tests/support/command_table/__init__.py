"""What each command must do beside a bad node: `rows.py` is the table, and `scene.py` runs it."""
