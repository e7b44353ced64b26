"""The OpenTelemetry protocol (OTLP) over HTTP, for `comity.server.tracing`.

`environment` reads the `OTEL_*` variables, `collector` sends one request, and `protobuf` is the binary
encoding. See https://opentelemetry.io/docs/specs/otlp/.
"""
