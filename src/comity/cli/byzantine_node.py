"""The entry point of the malicious node in `comity chaos --byzantine`.

It runs the normal command line with an attacker installed. No setting of a real node reaches this code.
"""

from comity.chaos.byzantine import install_attacker
from comity.cli.main import main

if __name__ == "__main__":
    install_attacker()
    main()
