"""The remedies for nodes in containers, in place of those that name a task of the SSH installer."""

MANUAL = "`comity manual operating/kubernetes`"

REMEDIES = {
    "node-away": "If its container is down, read the end of its log and start it. If it runs, check the "
    f"network. If its data is lost, rebuild it as in {MANUAL}.",
    "node-lost-data": "If its volume is only not mounted, mount it and restart the container. Otherwise "
    f"rebuild it as in {MANUAL}.",
    "gateway-away": "Start the gateway, or check its network. If its volume was wiped, start it with a token "
    "from `comity member add --new-token`. If it is gone for good, run `comity member remove NODE`.",
    "certificate-ends": f"Run `comity certs renew`, and distribute the certificates as in {MANUAL}.",
    "versions-differ": f"Give all nodes the same image, as in {MANUAL}. `comity upgrade status` says whether "
    "you can still roll back.",
    "backup-locked-out": "Put a password that works into backup.password, distribute the secrets as in "
    f"{MANUAL}, and restart the backup's container.",
}
"""By alert rule."""

LEARNER = (
    f"It does not vote. Start its container, and if it is being added or rebuilt, finish that as in "
    f"{MANUAL}. If it is gone for good, remove it with `comity member remove`."
)
