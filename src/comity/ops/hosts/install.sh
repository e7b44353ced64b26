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

# Only the TPM protects a key: systemd's other key lies on the disk. A PCR of the boot process would lock the node
# out after an update of the firmware, and systemd 252 cannot decrypt without any. PCR 16 is unused.
seal() { systemd-creds encrypt --with-key=tpm2 --tpm2-pcrs=16 --name=comity - - 2>/dev/null; }
unseal() { systemctl start "unseal-$service.service" 2>/dev/null || true; }

# At boot, and before each start of the service, each NAME.cred in its secrets becomes $keys/NAME in memory.
install_unseal_unit() {
    cat >"$draft" <<UNIT
[Unit]
Description=keys of $service, from the TPM
After=tpm2.target
Before=$service.service
StartLimitIntervalSec=0

[Service]
Type=oneshot
UMask=0077
ExecStart=/bin/sh -c 'install -d -m 755 $keys; status=0; for each in $secrets/*.cred; do \\
    key=$keys/\$\$(basename "\$\$each" .cred); [ -e "\$\$each" ] && [ ! -e "\$\$key" ] || continue; \\
    systemd-creds decrypt --name=comity "\$\$each" - >"\$\$key.new" && chown $service "\$\$key.new" && \\
    mv "\$\$key.new" "\$\$key" || status=1; done; exit \$\$status'

[Install]
WantedBy=multi-user.target $service.service
UNIT
    put "$draft" "${unit%/*}/unseal-$service.service" root 644
    systemctl daemon-reload
    systemctl enable --quiet "unseal-$service.service"
    unseal
}

# put_key SOURCE NAME is put_once for an encryption key. With a TPM, the file is a link to the key in memory.
# The link is made only once the key has come back, and a key that the TPM has lost is sealed again.
put_key() {
    if [ ! -e "$secrets/$2" ] && [ -n "$has_tpm" ] && seal <"$1" >"$draft"; then
        if [ -L "$secrets/$2" ] && [ -e "$secrets/$2.cred" ]; then
            mv --backup=numbered -T "$secrets/$2.cred" "$secrets/$2.cred.old"
        fi
        put "$draft" "$secrets/$2.cred" root
        rm -f "$keys/$2"
        unseal
        if cmp -s "$1" "$keys/$2"; then ln -sfT "$keys/$2" "$secrets/$2"; else rm "$secrets/$2.cred"; fi
        sync "$secrets"
    fi
    if [ -L "$secrets/$2" ] && [ ! -e "$secrets/$2" ]; then
        fail "$secrets/$2 leads to no key; repair the TPM, or delete that link to store the key in clear text"
    fi
    put_once "$1" "$secrets/$2"
}

# For a file that the service reads only at its start. Stopping first lets a repeat finish an interrupted run.
put_stopped() {
    if [ -e "$unit" ] && ! cmp -s "$1" "$2"; then systemctl stop "$service"; fi
    put "$1" "$2" root
}

# The copy goes to /run, so that a power cut leaves none on a disk. The installer is sent last, so that it
# never runs on a partial copy. The token stays out of the arguments, which ps shows and sudo logs.
# The login shell may be tcsh or fish, so it gets one line in single quotes, without "!" or a backslash.
install_over_ssh() {
    script='read -r token; sudo=; [ $(id -u) = 0 ] || sudo="sudo -n";
        copy=$($sudo mktemp -d /run/comity-install.XXXXXX </dev/null);
        trap "$sudo rm -rf $copy" EXIT; trap "exit 1" HUP INT PIPE TERM;
        $sudo tar -xmof - -C $copy;
        echo $token | $sudo sh $copy/install.sh'
    line="${COMITY_SSH_WRAPPER-} sh -ec '$(say "$script" | tr -d '\n') ${token:+--join-token -} $no_start'"
    { say "$token"; tar -cf - $files install.sh; } | ssh ${COMITY_SSH_OPTIONS-} "$destination" "$line"
}

# A missing or damaged file revokes nothing, and is older than any other.
revoked_in() { openssl crl -in "$1" -noout -text 2>/dev/null | sed -n 's/^ *Serial Number: *//p'; }
valid_from() {
    start=$(openssl x509 -in "$1" -noout -startdate 2>/dev/null) || start=@0
    date -d "${start#*=}" +%s
}

outdated() { fail "$1; nothing was changed; use the current folder, or if it is lost, move aside $secrets/$2"; }
unusable() { fail "this folder's certificate $1; nothing was changed; use the current folder, or run comity certs issue"; }

# setting NAME FILE prints a simple value.
setting() { sed -n "s/^ *$1 *= *[\"']\{0,1\}\([^\"' #]*\).*/\1/p" "$2" 2>/dev/null | head -n 1; }

# on_address ADDRESS CODE runs Python with the host and the port of an address.
on_address() {
    PATH=${program%/*}:$PATH python3 -I -S -c "import socket, sys
host, _, port = sys.argv[1].rpartition(':')
host = host.strip('[]')
$2" "$1" "$secrets/ca.crt" 2>/dev/null
}

# A node takes its ID from the settings, unless a rebuild has left another in the data directory.
check_node_id() {
    rebuilt=$(sed -n 's/.*"node": *\([0-9]*\).*/\1/p' "$data/successor.json" 2>/dev/null || true)
    if [ -n "$rebuilt" ] && [ "$rebuilt" -gt "$id" ]; then
        fail "this host is node $rebuilt, not node $id; nothing was changed; use the folder node-$rebuilt"
    fi
    first=${lineage%% *}
    if [ -z "$rebuilt$no_start" ] && [ "$id" != "$first" ] && [ "$(setting node "$settings")" != "$id" ]; then
        advice="if its data is lost, run comity deploy rebuild $first"
        advice="$advice; if it was restored, run comity certs issue $first=HOST and that folder's installer"
        fail "without the data of its rebuild, this host starts as node $first; nothing was changed; $advice"
    fi
}

check_address() {
    peer=$(setting peer comity.toml)
    status=0
    on_address "$peer" 'try:
    family, kind, _, _, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    socket.socket(family, kind).bind(where)
except OSError:
    sys.exit(3)' || status=$?
    [ $status != 3 ] || fail "node $id is at ${peer%:*}, which is not an address of this host; nothing was changed"
}

check_node_folder() {
    command -v openssl >/dev/null || fail "install openssl first"
    [ -e "$settings" ] || check_address
    check_node_id
    revoked=$(revoked_in revoked.crl)
    for serial in $(revoked_in "$secrets/revoked.crl"); do
        case $revoked in
            *"$serial"*) ;;
            *) outdated "unlike the host, this folder does not revoke certificate $serial" \
                "revoked.crl, which readmits the revoked certificates" ;;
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
        case " $id $lineage " in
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

# The machine's memory, or less if this host is a container with a limit.
memory_mib() {
    awk '/^MemTotal:/ { mib = $2 / 1024 } /^[0-9]+$/ && $1 / 1048576 < mib { mib = $1 / 1048576 }
        END { printf "%d", mib }' /proc/meminfo $(ls /sys/fs/cgroup/memory.max 2>/dev/null)
}

install_settings() {
    if [ "$per_host" = 1 ]; then
        put_once comity.toml "$settings"
    elif [ ! -e "$settings" ]; then
        share=$(($(memory_mib) / per_host))
        { grep -q '^memory_bytes' comity.toml || say "memory_bytes = \"${share}mb\""; cat comity.toml; } >"$draft"
        put "$draft" "$settings"
    fi
}

# From now on, the node forms no new cluster in an empty data directory.
expect_data() { put /dev/null "$secrets/expect-data"; }

# put_certificate DIRECTORY OWNER. A server uses the pending certificate if that matches its key, so it has a valid
# pair after every step.
put_certificate() {
    put node.crt "$1/node.crt.pending" "$2"
    put node.key "$1/node.key" "$2"
    put node.crt "$1/node.crt" "$2"
    rm "$1/node.crt.pending"
}

# An etcd front beside the node presents the same certificate, but cannot read the node's other secrets.
equip_front() {
    [ -d "/etc/$service-etcd" ] && getent passwd "$service-etcd" >/dev/null || return 0
    for name in ca.crt revoked.crl; do [ ! -e $name ] || put $name "/etc/$service-etcd/$name" "$service-etcd"; done
    put_certificate "/etc/$service-etcd" "$service-etcd"
}

install_node() {
    # Settings that do not name the first master key have retired it.
    if [ ! -e "$settings" ] || grep -q '^[^#]*master\.key' "$settings"; then put_key $master_key master.key; fi
    for name in cluster.key users.acl; do put_once $name "$secrets/$name"; done
    install_settings
    if [ -e expect-backup ]; then put expect-backup "$secrets/expect-backup"; fi
    is_empty "$data/wal" || expect_data
    equip_front # First, because comity deploy judges by the node's files whether to repeat this.
    put_certificate "$secrets" "$service"
    if [ -n "$token" ]; then
        say "COMITY_JOIN_TOKEN=$token" >"$draft"
        put_stopped "$draft" "/run/$service-join.env"
    else
        rm -f "/run/$service-join.env"
    fi
}

install_backup() {
    put_key backup.key backup.key
    put_stopped backup.env "$secrets/backup.env"
    sed -n "s/^BACKUP_URL=/the backup's target is /p" backup.env
}

# Readiness needs the other nodes. But a node answers HTTP only once it has opened its keys and its data.
node_has_started() {
    admin=$(setting admin "$settings")
    if [ -z "$admin" ] || ! on_address "$admin" pass; then [ "$waited" -ge 10 ]; return; fi
    on_address "$admin" 'import ssl
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname = False
context.load_verify_locations(sys.argv[2])
with context.wrap_socket(socket.create_connection((host or "localhost", int(port)), 5)) as connection:
    connection.sendall(b"GET /readyz HTTP/1.1\r\nHost: comity\r\n\r\n")
    sys.exit(not connection.recv(5).startswith(b"HTTP"))'
}

# The backup reports its process to the cluster once it has opened its target.
backup_has_started() {
    [ "$waited" -ge 2 ] || return
    process=$(set -a && . "$secrets/backup.env" && "$program" backup status --json 2>/dev/null |
        sed -n 's/.*"process": *"\([0-9][0-9]*\) on .*/\1/p')
    [ -n "$process" ] && [ "$(stat -c %U "/proc/$process" 2>/dev/null)" = "$service" ]
}

require_active() {
    [ "$(systemctl show --value --property MainPID "$service")" -gt 0 ] && return
    journalctl -qu "$service" -n 5 -o cat >&2 2>/dev/null || true
    fail "$service is installed, but has exited; see journalctl -u $service"
}

token='' is_shown='' no_start='' destination=''
while [ $# -gt 0 ]; do
    case $1 in
        --join-token)
            token=${2-}
            if [ "$token" = - ]; then read -r token || true; else is_shown=1; fi
            case $token in '' | *[!0-9a-f.]*) fail "--join-token needs the token from comity member add" ;; esac
            shift ;;
        --no-start) no_start=$1 ;;
        -h | --help) say "$usage"; exit ;;
        '' | -*) fail "$usage" ;;
        *) [ -z "$destination" ] || fail "$usage"; destination=$1 ;;
    esac
    shift
done
# Start again without the token among the arguments.
[ -z "$is_shown" ] || exec sh "$0" --join-token - $no_start ${destination:+"$destination"} <<EOF
$token
EOF

CDPATH='' cd -- "$(dirname -- "$0")"
if [ "$id" = backup ]; then
    role=backup files='backup.env backup.key'
else
    master_key=master.key
    [ ! -e newer-master.key ] || master_key=newer-master.key
    role=node files="comity.toml $master_key cluster.key users.acl node.crt node.key"
fi
files="$files ca.crt $service.service"
for name in revoked.crl expect-backup; do [ ! -e $name ] || files="$files $name"; done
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
keys=/run/$service-keys has_tpm=''
if say test | seal >/dev/null; then
    has_tpm=yes
    install_unseal_unit
fi
"install_$role"
sed "s|^ExecStart=/opt/comity/bin/comity|ExecStart=$program|" "$service.service" >"$draft"
put "$draft" "$unit" root 644
if [ -e revoked.crl ]; then put revoked.crl "$secrets/revoked.crl"; fi
systemctl daemon-reload
if [ "$program" = /opt/comity/bin/comity ]; then ln -sT "$program" /usr/local/bin/comity 2>/dev/null || true; fi
if [ -n "$no_start" ]; then
    say "installed $service without starting it"
    exit
fi
systemctl enable "$service"
systemctl start "$service" || require_active
began=$(date +%s) waited=0
until "${role}_has_started"; do
    require_active
    [ "$waited" -lt 300 ] || fail "$service is installed, but is still starting; see journalctl -u $service"
    sleep 1
    waited=$(($(date +%s) - began))
done
require_active
[ $role != node ] || expect_data
say "$service is installed and running"
