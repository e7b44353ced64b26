"""Delays the requests of a two-phase commit."""


def delay(coordinator, is_delayed):
    """Hold back the requests that `is_delayed` selects, and return a function that sends them."""
    send, held = coordinator._send, []

    def hold(requests):
        held.extend(filter(is_delayed, requests))
        send([request for request in requests if not is_delayed(request)])

    def resume():
        coordinator._send = send
        send(held)
        coordinator._schedule()

    coordinator._send = hold
    return resume
