"""Container health check: exit with 0 if the node is ready, otherwise print the reason and exit with 1.

On a secure node, the check logs in as the user in COMITY_URL and verifies the certificate against COMITY_CA.
"""

import os
import sys

from comity.ops.admin_http import ask
from comity.ops.login import login_in, use

use(login_in(os.environ["COMITY_URL"])[0])
status = ask("127.0.0.1:" + os.environ["COMITY_ADMIN"].rpartition(":")[2], "/status")
if status is None:
    sys.exit("the admin port is unreachable, or it rejected the user in COMITY_URL")
sys.exit(0 if status["ready"] else status["health"])
