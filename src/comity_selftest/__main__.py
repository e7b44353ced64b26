"""`python -m comity_selftest`."""

from comity_selftest.command import main

if __name__ == "__main__":
    main()
