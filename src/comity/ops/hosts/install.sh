#!/bin/sh
# Installs this folder as a systemd service, on this machine or over SSH. It is safe to repeat: it updates
# the certificates and the unit, and never replaces data, encryption keys or a node's settings.
set -eu
umask 077
PATH=$PATH:/usr/sbin:/sbin
usage='usage: install.sh [--join-token TOKEN] [--no-start] [[USER@]HOST]'

# @VALUES@

say() { printf '%s\n' "$*"; }
fail() { say "install.sh: $*" >&2; exit 1; }
is_empty() { [ ! -e "$1" ] || [ -z "$(find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found ! -name '*.new')" ]; }
as_service() { (cd / && setpriv --reuid "$service" --regid "$service" --init-groups "$@"); }

# put SOURCE DESTINATION [OWNER [MODE]] replaces a file atomically and durably, unless it is up to date.
put() {
    if cmp -s "$1" "$2" && [ "$(stat -Lc %U "$2")" = "${3:-$service}" ]; then return; fi
    install -o "${3:-$service}" -m "${4:-600}" "$1" "$2.new"
    sync "$2.new"
    mv -fT "$2.new" "$2"
    sync "${2%/*}"
}

put_once() {
    [ -e "$2" ] || put "$@"
    cmp -s "$1" "$2" || say "kept $2, which differs from this folder's $1"
}

# For a file that the service reads only at its start. Stopping first lets a repeat finish an interrupted run.
put_stopped() {
    if [ -e "$unit" ] && ! cmp -s "$1" "$2"; then systemctl stop "$service"; fi
    put "$1" "$2" root
}

# The copy goes to /run, so that a power cut leaves none on a disk. The installer is sent last, so that it
# never runs on a partial copy. The token stays out of the arguments, which ps shows and sudo logs.
install_over_ssh() {
    { say "$token"; tar -cf - $files install.sh; } | ssh "$destination" "sh -ec '
        read -r token
        sudo=; [ \$(id -u) = 0 ] || sudo=\"sudo -n\"
        copy=\$(\$sudo mktemp -d /run/comity-install.XXXXXX </dev/null)
        trap \"\$sudo rm -rf \$copy\" EXIT; trap \"exit 1\" HUP INT PIPE TERM
        \$sudo tar -xmof - -C \$copy
        echo \$token | \$sudo sh \$copy/install.sh ${token:+--join-token -} $no_start'"
}

# A missing or damaged file revokes nothing, and is older than any other.
revoked_in() { openssl crl -in "$1" -noout -text 2>/dev/null | sed -n 's/^ *Serial Number: *//p'; }
valid_from() {
    start=$(openssl x509 -in "$1" -noout -startdate 2>/dev/null) || start=@0
    date -d "${start#*=}" +%s
}

outdated() { fail "$1; nothing was changed; use the current folder, or if it is lost, move aside $secrets/$2"; }
unusable() { fail "this folder's certificate $1; nothing was changed; use the current folder, or run comity certs issue"; }

check_node_folder() {
    command -v openssl >/dev/null || fail "install openssl first"
    revoked=$(revoked_in revoked.crl)
    for serial in $(revoked_in "$secrets/revoked.crl"); do
        case $revoked in
            *"$serial"*) ;;
            *) outdated "unlike the host, this folder does not revoke certificate $serial" revoked.crl ;;
        esac
    done
    if [ "$(valid_from node.crt)" -lt "$(valid_from "$secrets/node.crt")" ]; then
        outdated "the host has a newer certificate than this folder" node.crt
    fi
    openssl x509 -in node.crt -noout -checkend 0 >/dev/null 2>&1 || unusable "has expired or is damaged"
    serial=$(openssl x509 -in node.crt -noout -serial)
    case $revoked in *"${serial#*=}"*) unusable "is revoked" ;; esac
}

check_backup_folder() {
    if grep -s '^# revision ' "$secrets/backup.env" | grep -qvxFf backup.env; then
        outdated "this folder lacks a change to the backup's target or settings that the host has" backup.env
    fi
}

check_host() {
    program=$(PATH=/opt/comity/bin:$PATH command -v comity) || fail "install comity in /opt/comity first"
    case $program in /home/* | /root/* | /tmp/* | [!/]* | *[!A-Za-z0-9/._-]*)
        fail "a service cannot run $program; install comity in /opt/comity"
    esac
    advice="nothing was changed; to reuse the host, stop $service and move these aside:"
    advice="$advice $secrets $unit ${settings:+$settings }$data"
    if [ -e "$secrets/ca.crt" ] && ! cmp -s ca.crt "$secrets/ca.crt"; then
        fail "this host has the keys of another cluster; $advice"
    elif [ -e "$secrets/installed-id" ]; then
        installed=$(cat "$secrets/installed-id")
        case " $id $earlier_ids " in
            *" $installed "*) ;;
            *) fail "this host is node $installed, not node $id; $advice" ;;
        esac
    elif ! is_empty "$secrets" || [ -e "$unit" ] || [ -e "$settings" ]; then
        fail "$service was set up on this host without this installer; $advice"
    fi
    if [ -n "$add_command" ] && [ -z "$token$no_start" ] && is_empty "$data"; then
        fail "a new node needs --join-token with the token from: $add_command"
    fi
}

prepare_account() {
    systemd-sysusers --inline "u $service - - $data"
    as_service "$program" --version >/dev/null || fail "the account $service cannot run $program"
    if [ -n "$archive" ] && ! as_service test -w "$archive"; then
        if is_empty "$archive"; then install -d -o "$service" -g "$service" -m 700 "$archive"; fi
        as_service test -w "$archive" || fail "let the account $service write to $archive, and repeat"
    fi
    install -d -o "$service" -g "$service" -m 750 "$data"
    install -d -g "$service" -m 750 "$secrets"
}

install_node() {
    for name in master.key cluster.key users.acl; do put_once $name "$secrets/$name"; done
    put_once comity.toml "$settings"
    if [ -e revoked.crl ]; then put revoked.crl "$secrets/revoked.crl"; fi
    # A node uses the pending certificate if that matches its key, so it has a valid pair after every step.
    put node.crt "$secrets/node.crt.pending"
    put node.key "$secrets/node.key"
    put node.crt "$secrets/node.crt"
    rm "$secrets/node.crt.pending"
    if [ -n "$token" ]; then
        say "COMITY_JOIN_TOKEN=$token" >"$draft"
        put_stopped "$draft" /run/comity-join.env
    else
        rm -f /run/comity-join.env
    fi
}

install_backup() {
    put_once backup.key "$secrets/backup.key"
    put_stopped backup.env "$secrets/backup.env"
    sed -n "s/^BACKUP_URL=/the backup's target is /p" backup.env
}

token='' no_start='' destination=''
while [ $# -gt 0 ]; do
    case $1 in
        --join-token)
            token=${2-}
            if [ "$token" = - ]; then read -r token || true; fi
            case $token in '' | *[!0-9a-f.]*) fail "--join-token needs the token from comity member add" ;; esac
            shift ;;
        --no-start) no_start=$1 ;;
        -h | --help) say "$usage"; exit ;;
        '' | -*) fail "$usage" ;;
        *) [ -z "$destination" ] || fail "$usage"; destination=$1 ;;
    esac
    shift
done

CDPATH='' cd -- "$(dirname -- "$0")"
if [ "$id" = backup ]; then
    role=backup service=comity-backup secrets=/etc/comity-backup settings=''
    files='backup.env backup.key'
else
    role=node service=comity secrets=/etc/comity-secrets settings=/etc/comity.toml
    files='comity.toml master.key cluster.key users.acl node.crt node.key'
fi
files="$files ca.crt $service.service" unit=/etc/systemd/system/$service.service data=/var/lib/$service
if [ -e revoked.crl ]; then files="$files revoked.crl"; fi
for name in $files; do [ -r "$name" ] || fail "cannot read $PWD/$name"; done
[ ! -e node.crt.pending ] || fail "this folder's certificate is incomplete; repeat the last comity certs command"
if [ -n "$destination" ]; then
    install_over_ssh
    exit
fi

[ "$(id -u)" = 0 ] || fail "run this as root, or name a host; $usage"
[ -d /run/systemd/system ] || fail "this machine does not run systemd"
exec 9>/run/comity-install.lock
flock 9
check_host
"check_${role}_folder"
prepare_account
draft=/run/comity-install.draft
trap 'rm -f "$draft"' EXIT
say "$id" >"$draft"
put_stopped "$draft" "$secrets/installed-id"
put ca.crt "$secrets/ca.crt"
"install_$role"
sed "s|^ExecStart=/opt/comity/bin/comity|ExecStart=$program|" "$service.service" >"$draft"
put "$draft" "$unit" root 644
systemctl daemon-reload
if [ -n "$no_start" ]; then
    say "installed $service without starting it"
    exit
fi
systemctl enable --now "$service"
# Readiness needs the other nodes, so this only catches a service that exits at once.
for _ in 1 2 3; do
    sleep 1
    systemctl is-active --quiet "$service" || fail "$service is installed, but has exited; see journalctl -u $service"
done
say "$service is installed and running"
