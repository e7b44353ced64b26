"""The message workload: processes of `comity serve --backend` reach each other only through the backend."""
