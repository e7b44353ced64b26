"""The health check of the image: exit code 0 where this container's node serves, else 1 and the reason.

A node with users is asked as the user of COMITY_URL, with the authority of COMITY_CA.
"""

import os
import sys

from comity.console.http import ask
from comity.console.login import login_in, use

use(login_in(os.environ["COMITY_URL"])[0])
status = ask("127.0.0.1:" + os.environ["COMITY_ADMIN"].rpartition(":")[2], "/status")
if status is None:
    sys.exit("the admin port does not answer, or not to the user of COMITY_URL")
sys.exit(0 if status["ready"] else status["health"])
