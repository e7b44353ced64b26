"""A node for `benchmarks.workbench`. It sends an initial burst of messages, then one for each that it
receives.
"""

import json
import os
import sys


def line(src: str, dest: str, **body: object) -> bytes:
    return json.dumps({"src": src, "dest": dest, "body": body}).encode() + b"\n"


def main() -> None:
    rest = token = b""
    while data := os.read(0, 1 << 16):
        *lines, rest = (rest + data).split(b"\n")
        requests = [json.loads(each) for each in lines if b"msg_id" in each]
        passed = len(lines) - len(requests)
        for request in requests:
            name, body = request["dest"], request["body"]
            if names := body.get("node_ids"):
                token = line(
                    name, names[names.index(name) - 1], type="append", term=7, entries=[[1, "write", 23]]
                )
                passed += int(sys.argv[1])
            reply = {"type": body["type"] + "_ok", "in_reply_to": body["msg_id"], "echo": body.get("echo")}
            sys.stdout.buffer.write(line(name, request["src"], **reply))
        sys.stdout.buffer.write(token * passed)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
