# The functions that programs.py calls on a host. Each can be interrupted and repeated.
releases=/opt/comity-releases
selected=/opt/comity/bin/comity
on_path=/usr/local/bin/comity
units=/etc/systemd/system

fail() { printf '%s\n' "$*" >&2; exit 1; }
program_in() { sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' "$@" 2>/dev/null | tail -n 1; }
services="comity-backup $(ls $units 2>/dev/null | sed -n 's/^\(comity-[0-9][0-9]*\)\.service$/\1/p') comity"
[ ! -e $units/comity-etcd.service ] || services="comity-etcd $services"
all_units=$(printf "$units/%s.service " $services)
present_program() {
    program=$(program_in $all_units)
    [ -n "$program" ] || program=$(command -v comity) || return 0
    readlink -f "$program" || :
}
python_of() { sed -n '1s/^#! *\(.*python[0-9.]*\).*/\1/p' "$1" 2>/dev/null || :; }

# An environment stops working when an upgrade of the host removes or replaces its Python.
is_usable() { [ -e "$1/complete" ] && "$1/bin/python" -I -c 'import comity' 2>/dev/null; }
was_complete() { [ -e "$1/complete" ] || [ -e "$1/rebuilding" ]; }

# Before an installer has created the accounts, an account without rights stands in.
as_each_service() {
    accounts=$(getent passwd $services | cut -d: -f3,4)
    for account in ${accounts:-65534:65534}; do
        setpriv --reuid "${account%:*}" --regid "${account#*:}" --clear-groups "$@" || return
    done
}

# survey FOLDER DESCRIBE DESCRIBE_FILES prints the fields of `Programs`.
survey() {
    program=$(present_program)
    echo "selected=$program"
    python=$(python_of "$program")
    if [ -n "$python" ]; then
        echo "contents=$({ [ ! -e "${python%/bin/*}/rebuilding" ] && $python -I -c "$2" ||
            python3 -I -S -c "$3" "${python%/bin/*}"; } 2>/dev/null)"
    fi
    echo "previous=$(cat $releases/previous 2>/dev/null)"
    for service in $services; do
        process=$(systemctl show --value --property MainPID $service 2>/dev/null) || process=0
        echo "$service=$(cat "/proc/$process/cmdline" 2>/dev/null | tr '\0' '\n' | head -n 1)"
        for file in "$units/$service.service.d"/*.conf; do
            case $(program_in "$file") in '' | "$selected") ;; *) echo "override=$file" ;; esac
        done
    done
    if is_usable "$1"; then echo "has_release=1"; elif was_complete "$1"; then echo "must_rebuild=1"; fi
    [ -z "$1" ] || find_python || echo "lacks_python=1"
    echo "free=$(df -Pk "$([ -d $releases ] && echo $releases || echo /opt)" | awk 'NR == 2 { print $4 }')"
}

# The units hide /home and /root from the services. A Python there, such as a shim of pyenv, may come first on
# the PATH, so each of its folders is tried. find_python sets $python, or returns 1.
is_visible() { case $1 in /home/* | /root/* | /tmp/*) return 1 ;; esac; }
find_python() {
    suitable='import ensurepip, sys, venv; sys.exit(sys.version_info[:2] != (3, 14))'
    for name in $(python_of "$(present_program)") python3 python3.14; do
        folders=$PATH:
        while [ -n "$folders" ]; do
            case $name in /*) python=$name folders= ;; *) python=${folders%%:*}/$name folders=${folders#*:} ;; esac
            python=$(readlink -f "$python") && is_visible "$python" && "$python" -I -S -c "$suitable" 2>/dev/null || continue
            # A shim elsewhere may still run a hidden Python.
            if is_visible "$(readlink -f "$("$python" -I -S -c 'import sys; print(sys.executable)')")"; then return; fi
        done
    done
    return 1
}

# pip_install FOLDER REQUIREMENT [PIP_OPTION...]
pip_install() {
    folder=$1 requirement=$2
    shift 2
    "$folder/bin/python" -m pip install --quiet --disable-pip-version-check --find-links "$folder/wheels" "$@" \
        "$folder/wheels/$requirement" >&2
}

# put FOLDER REQUIREMENT [PIP_OPTION] reads a tar archive of wheels, and lists the installed versions unless they
# are the tested ones. A virtual environment cannot be moved, so it is built in place, and no link points to it
# before it is complete. A rebuild keeps the packages of the earlier Python, which a service may still be using.
put() {
    if is_usable "$1"; then cat >/dev/null; return; fi
    find_python || fail "found no Python 3.14"
    if was_complete "$1"; then
        [ ! -e "$1/complete" ] || mv "$1/complete" "$1/rebuilding"
        rm -rf "$1/wheels" "$1"/bin/python*
        set -- "$@" --force-reinstall
    else
        rm -rf "$1"
    fi
    mkdir -p "$1/wheels"
    tar -xmof - -C "$1/wheels"
    "$python" -m venv "$1" >&2
    # A wheelhouse or a mirror may lack the tested versions, and a wheel may name none.
    tested=$1/wheels/constraints.txt
    if [ ! -s "$tested" ]; then
        pip_install "$@"
    elif ! pip_install "$@" --constraint "$tested" 2>/dev/null; then
        pip_install "$@"
        "$1/bin/python" -m pip freeze
    fi
    rm -r "$1/wheels"
    sync -f "$1"
    if [ -e "$1/rebuilding" ]; then mv "$1/rebuilding" "$1/complete"; else : >"$1/complete"; fi
    sync "$1"
}

# add_extra EXTRA [PIP_OPTION] reads a tar archive of wheels, and adds an extra to the selected environment. The
# packages that it has keep their versions, because services are using them.
add_extra() {
    python=$(python_of "$(present_program)") extra=$1
    shift
    [ -n "$python" ] || fail "$(present_program) is not a script of pip; install comity[$extra] there yourself"
    wheels=$(mktemp -d)
    trap 'rm -rf "$wheels"' EXIT
    tar -xmof - -C "$wheels"
    "$python" -m pip list --disable-pip-version-check --format freeze >"$wheels/present.txt"
    tested=$("$python" -I -c 'import comity; print(comity.__path__[0])')/constraints.txt
    set -- -m pip install --quiet --disable-pip-version-check --find-links "$wheels" "$@" \
        --constraint "$wheels/present.txt" "comity[$extra]"
    "$python" "$@" --constraint "$tested" 2>/dev/null || "$python" "$@" >&2
    sync -f "$python"
}

# describe PROGRAM DESCRIBE
describe() {
    as_each_service "$(python_of "$1")" -I -c "import comity.server.node, comity.backup.service; $2" ||
        fail "the services' accounts cannot load the code of $1"
    can_run "$1"
}

can_run() { as_each_service "$1" --version >/dev/null || fail "the services' accounts cannot run $1"; }

# A program that pip has installed at PATH stays usable as PATH.original.
keep_original() {
    if [ -f "$1" ] && [ ! -L "$1" ] && [ ! "$1" -ef "$1.original" ]; then ln -f "$1" "$1.original"; fi
}

# point LINK TARGET
point() {
    [ "$(readlink "$1")" != "$2" ] || return 0
    mkdir -p "${1%/*}" && keep_original "$1" && ln -sfn "$2" "$1.new" && mv -fT "$1.new" "$1" && sync "${1%/*}"
}

# Sets $program to a path of the present program that no switch replaces.
lasting_program() {
    program=$(present_program)
    for each in $selected $on_path; do
        if [ ! -L $each ] && [ "$program" -ef $each ]; then
            keep_original $each
            program=$each.original
        fi
    done
}

# remember VERSION FORMAT
remember() {
    lasting_program
    mkdir -p $releases
    echo "$1 $2 $program" >$releases/previous.new
    sync $releases/previous.new
    mv -f $releases/previous.new $releases/previous
    sync $releases
}

# switch PROGRAM
switch() {
    [ -x "$1" ] || fail "$1 is missing"
    point $selected "$1"
    for unit in $all_units; do
        case $(program_in $unit) in '' | "$selected") continue ;; esac
        sed -i "s|^ExecStart=[^ ]*|ExecStart=$selected|" $unit
        sync $unit $units
    done
    for service in $services; do
        if [ "$(systemctl show --value --property NeedDaemonReload $service)" = yes ]; then systemctl daemon-reload; fi
    done
    point $on_path $selected 2>/dev/null || echo "on_path=failed"
}
