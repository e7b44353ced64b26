"""gRPC and etcd's JSON gateway on one port. Handlers need only `calls.py`.

    The interface    calls, limits, server
    Both encodings   methods, port, running
    gRPC             http2, frames, sender, grpc_call, grpc_headers
    JSON             gateway, json_call, json_messages

etcd/wire/README.md says why the framing of HTTP/2 is our own.
"""
