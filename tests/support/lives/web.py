"""A web process with a copy of an account. It stops when its standard input closes.

Usage: python web.py PROGRAM DIRECTORY NODE HTTP_PORT ADDRESS...
One address is that of a server. Several are those of embedded nodes, of which this process runs one.
"""

import json
import runpy
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import comity
from comity.blocks import ReplicatedObject


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        """Call the method that the path names, and answer with its result or its error."""
        arguments = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name, copy = self.path[1:], self.server.copy
        try:
            if name == "keep":
                arguments = [arguments[0], "Data", self.server.module["Data"](*arguments)]
            if name == "library":
                reply = "ok", comity.__file__
            else:
                reply = "ok", getattr(copy if name == "upgrade" else copy.proxy, name)(*arguments)
        except Exception as error:  # noqa: BLE001  # The test judges it.
            reply = type(error).__name__, str(error)
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(reply, default=vars).encode())


def main(program, directory, node, port, *addresses):
    module = runpy.run_path(program, run_name="bank")
    if len(addresses) == 1:
        store = comity.Client.from_url(f"redis://{addresses[0]}")
    else:
        store = comity.open(directory, node=int(node), peers=addresses)
    with store:
        copy = ReplicatedObject(module["Account"], store, timeout_s=60)
        server = ThreadingHTTPServer(("127.0.0.1", int(port)), Handler)
        server.copy, server.module = copy, module
        threading.Thread(target=server.serve_forever, daemon=True).start()
        sys.stdin.read()
        copy.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
