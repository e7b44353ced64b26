"""The HTTP admin port.

`http.py` reads a request, and `routes.py` answers it or passes it on:

    probes         `/livez` and `/readyz`, which need no credentials
    logins         asks for a login, and lets a browser log out
    rebinding      recognizes a Host header that a web page may have chosen
    dashboard/     the web page and its assets
    key_browser/   reads keys as the logged-in user

Requests share the event loop with the node. `turns.py` gives them one short step at a time.
"""
