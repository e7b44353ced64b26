#!/usr/bin/env bash
# From a fresh Debian with Python 3.14 to the first SET: fails at a minute, or at 110 MB installed.
#
#     make dist && sudo tools/fresh-debian.sh dist/comity-*.whl [DIRECTORY]
#
# It needs debootstrap, and micromamba because Debian 13 has only Python 3.13. A DIRECTORY keeps the Debian
# for the next time; making it is not timed.
set -euo pipefail
[ -f "${1:-}" ] && [ "$(id -u)" = 0 ] || { echo "usage, as root: $0 WHEEL [DIRECTORY]" >&2; exit 2; }
root=${2:-$(mktemp -d)}
[ -n "${2:-}" ] || trap 'rm -rf --one-file-system "$root"' EXIT
[ -x "$root/usr/bin/apt" ] || debootstrap --variant=minbase --include=ca-certificates trixie "$root" >/dev/null
[ -x "$root/opt/python/bin/python3.14" ] || micromamba create --yes --quiet --channel conda-forge --always-copy \
    --prefix "$(realpath "$root")/opt/python" --relocate-prefix /opt/python python=3.14

trial=$(mktemp -d "$root/tmp/trial.XXXXXX")
cp "$1" "$trial"
# The package index is found and trusted as it is on this machine.
cp /etc/hosts /etc/resolv.conf "$root/etc"
cp "${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt}" "$trial/authorities.crt"

# Its processes have a namespace of their own, so none outlives this script.
unshare --pid --kill-child --mount-proc --root "$root" --wd "${trial#"$root"}" \
    env -i PATH=/usr/bin:/bin:/opt/python/bin ${PIP_INDEX_URL:+"PIP_INDEX_URL=$PIP_INDEX_URL"} bash -eu <<'TRIAL'
trial=$PWD
trap 'rm -rf "$trial"' EXIT
megabytes() { du --summarize --block-size=MB "$@" venv | tr -dc 0-9; }
python3.14 -m venv venv
empty=$(megabytes)
venv/bin/pip install --quiet --no-cache-dir --cert authorities.crt ./*.whl
venv/bin/comity up --detach --base-port 27001
venv/bin/python -c 'import redis; assert redis.Redis(port=27001).set("greeting", "hello")'
seconds=$SECONDS
venv/bin/comity down
installed=$(($(megabytes) - empty))
echo "Debian $(cat /etc/debian_version), $(python3.14 --version): first SET after $seconds s;" \
    "$installed MB installed, into a venv that had $empty MB"
[ "$seconds" -lt 60 ] && [ "$installed" -lt 110 ]
TRIAL
