#!/bin/sh
# Installs and starts what this folder of `raftpay init` holds: a node, a gateway, a relay, or several of them.
#
#   sudo sh install.sh WHEELS
#
# WHEELS is the folder that `make dist` filled, its wheel, or a clone, and needs python3.15 on root's PATH. Leave it
# out if raftpay is in /opt/raftpay already. The script can be repeated, and replaces no file.
#
#   sudo sh install.sh --renew
#
# That replaces the installed certificates and their keys, and nothing else. It reloads a node and restarts a gateway.
# With DESTDIR=FOLDER it only copies the files into that folder, so that you can look at them or build an image.
set -eu
# sudo keeps a stricter umask, under which no unit's user could run /opt/raftpay.
umask 022
here=$(cd "$(dirname "$0")" && pwd)
root=${DESTDIR:-}

fail() {
    printf 'Error: %s\n' "$1" >&2
    exit 1
}

warn() {
    printf 'Warning: %s\n' "$1" >&2
}

# Prints a value as one word of a shell, for a command that the user is to run.
quote() {
    printf "'%s'" "$(printf '%s\n' "$1" | sed "s/'/'\\\\''/g")"
}

# Runs a command that changes the machine itself.
system() {
    [ -n "$root" ] || "$@"
}

add_user() {
    id "$1" > /dev/null 2>&1 || system useradd --system --user-group "$1"
}

# Prints the name of this folder's node, if it has one.
nodes() {
    for certificate in tls/node-*.crt; do
        [ ! -f "$certificate" ] || basename "${certificate#tls/node-}" .crt
    done
}

# Copies files into a folder, with their permissions. It stops at a file that was edited or is of another cluster.
put() {
    folder=$root$1
    shift
    mkdir -p "$folder"
    for file; do
        [ -f "$file" ] || continue
        target=$folder/${file##*/}
        if [ ! -e "$target" ]; then
            cp --preserve=mode "$file" "$target"
            chmod go-w "$target"
        fi
        cmp -s "$file" "$target" && continue
        case $file in
            */*.crt | */*.key)
                advice="To install renewed certificates, run: sudo sh $(quote "$here/install.sh") --renew" ;;
            *) advice="Copy the right one over the other, and run this again" ;;
        esac
        fail "$target differs from $here/$file. $advice"
    done
}

# Prints each certificate of a file on one line.
certificates_in() {
    tr -d '\n' < "$1" | sed 's/-----END CERTIFICATE-----/\n/g'
}

# Runs a command with each folder of certificates here, and the folder in which it is installed.
for_certificate_folders() {
    [ ! -d tls ] || "$1" tls "$root/var/lib/raftpay/tls"
    [ ! -d gateway ] || "$1" gateway "$root/etc/raftpay-gateway"
    [ ! -d relay ] || "$1" relay "$root/etc/raftpay-relay"
}

# Stops unless these files are for this host and its cluster. While CAs are replaced, the old and new file share one.
check_renewal() {
    for file in "$1"/*.crt "$1"/*.key; do
        [ ! -f "$file" ] || [ -f "$2/${file##*/}" ] ||
            fail "$2/${file##*/} is not installed. Use this host's own folder, or install this one without --renew"
    done
    certificates_in "$1/nodes-ca.crt" | grep -qxF -e "$(certificates_in "$2/nodes-ca.crt")" ||
        fail "$here/$1/nodes-ca.crt has none of the CAs in $2. Use the folder of this cluster. Nothing was changed"
    for file in "$1"/node-*.crt; do
        [ -f "$file" ] || continue
        command -v openssl > /dev/null || fail "this needs the program openssl to check $here/$file. Install it"
        is_signed "$file" "$1/nodes-ca.crt" ||
            fail "$here/$file is from a CA that was dropped. Run raftpay cert node for this node. Nothing was changed"
        is_signed "$file" "$2/nodes-ca.crt" ||
            fail "$here/$file is from a CA that is not installed, so the other nodes may not trust it. First copy
nodes-ca.crt and clients-ca.crt into $2 on every node, and reload them. Nothing was changed"
    done
}

# Checks the certificate $1 as a node does. Intermediates may follow it, and the CAs in $2 may be intermediates too.
# Unlike -CAfile, -trusted leaves out the system's CAs.
is_signed() {
    openssl verify -no_check_time -partial_chain -trusted "$2" -untrusted "$1" "$1" > /dev/null 2>&1
}

# Replaces each certificate and key in one step, and keeps its owner.
renew() {
    for file in "$1"/*.crt "$1"/*.key; do
        [ -f "$file" ] || continue
        target=$2/${file##*/}
        case $file in
            *.key) mode=600 ;;
            *) mode=644 ;;
        esac
        install -m "$mode" "$file" "$target.new"
        chown --no-dereference --reference="$target" "$target.new"
        mv "$target.new" "$target"
    done
}

# Stops unless python3.15 has what raftpay needs, and runs as the units run it: not as root, and without home folders.
check_python() {
    advice="See docs/operate/deploy.md#install-python"
    python=$(command -v python3.15) ||
        fail "root's PATH ($PATH) has no python3.15, and raftpay needs Python 3.15. Install it. $advice"
    "$python" -c '' || fail "$python does not run, expected Python 3.15. Install it again. $advice"
    "$python" -c 'import ensurepip' 2> /dev/null ||
        fail "$python lacks the module ensurepip, which venv needs. Install a package such as python3.15-venv. $advice"
    "$python" -c 'import compression.zstd' 2> /dev/null ||
        fail "$python lacks the module compression.zstd. Install a Python 3.15 that was built with libzstd. $advice"
    systemd-run --quiet --collect --service-type=oneshot -p DynamicUser=yes -p ProtectHome=yes \
        "$python" -c 'import compression.zstd' ||
        fail "a systemd service cannot run python3.15, which is $(realpath "$python"). Expected a Python that every
user can read, outside /root and /home. Install one in a folder such as /opt, with umask 022. $advice"
}

# pip looks for the wheel of a folder without an index, where a stranger's package may have the name raftpay.
install_raftpay() {
    package=$(realpath "$1")
    if [ ! -x /opt/raftpay/bin/raftpay ]; then
        check_python
        # venv would keep the links to the Python of an attempt that has failed.
        rm -f /opt/raftpay/bin/python*
        # After an upgrade, /opt/raftpay is a link, which venv refuses.
        python3.15 -m venv "$(realpath /opt/raftpay)"
    fi
    [ "$(uname -m)" != x86_64 ] || grep -qw sse4_2 /proc/cpuinfo ||
        warn "this processor lacks x86-64-v2, without which numpy crashes a node. Give a virtual machine a newer model"
    if [ -d "$package" ] && [ ! -f "$package/pyproject.toml" ]; then
        chosen=$(mktemp -d)
        trap 'rm -r "$chosen"' EXIT
        /opt/raftpay/bin/pip download --quiet --no-index --no-deps --only-binary :all: --find-links "$package" \
            --dest "$chosen" raftpay ||
            fail "$package has no wheel for the $(/opt/raftpay/bin/python --version) of /opt/raftpay on $(uname -m).
Run make dist on this processor type. If this host has an earlier release, follow docs/operate/upgrade.md instead"
        package=$(ls "$chosen"/*.whl)
    fi
    /opt/raftpay/bin/pip install --quiet "${package}[server]"
    [ -e /usr/local/bin/raftpay ] || ln -sf /opt/raftpay/bin/raftpay /usr/local/bin/
}

# This only warns, because the volume may be mounted later.
check_backup_folder() {
    [ -f backup-folder ] || return 0
    backup=$(cat backup-folder)
    quoted=$(quote "$backup")
    if [ ! -d "$root$backup" ]; then
        # The unit lets the node write only to folders that exist at its start.
        warn "the backup's folder is missing. Mount its volume, then run:
sudo install -d -o raftpay -g raftpay $quoted && sudo systemctl restart raftpay@$node"
    elif ! system runuser -u raftpay -- test -w "$backup" -a -x "$backup"; then
        warn "the user raftpay cannot write to the backup's folder. Run: sudo chown raftpay: $quoted
If that user's id differs between the hosts, use a group instead: see docs/operate/backups.md#a-shared-folder"
    fi
}

[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this needs root: run it with sudo"
if [ "${1:-}" = --renew ]; then
    cd "$here"
    for_certificate_folders check_renewal
    for_certificate_folders renew
    for node in $(nodes); do
        system systemctl try-reload-or-restart "raftpay@$node"
    done
    # systemd copies a gateway's key only at its start. A relay reads its files for each connection.
    [ ! -d gateway ] || system systemctl try-restart raftpay-gateway
    echo "Renewed the certificates. Remove $here now, because it holds keys."
    exit
fi
if [ $# -gt 0 ]; then
    [ -e "$1" ] || fail "$1 does not exist, expected the folder of raftpay's wheels, one of them, or a clone"
    system install_raftpay "$1"
fi
[ -n "$root" ] || [ -x /opt/raftpay/bin/raftpay ] || fail "raftpay is not in /opt/raftpay: name its wheels or a clone"

cd "$here"
units=
for node in $(nodes); do
    add_user raftpay
    put /var/lib/raftpay cluster.toml backup.*
    put /var/lib/raftpay/tls tls/*
    chmod 700 "$root/var/lib/raftpay"
    # A standby's folder brings its data along. That is moved, because a node must never start from an old copy.
    if [ -d "data-$node" ]; then
        [ ! -e "$root/var/lib/raftpay/data-$node" ] || fail "data-$node is both here and in /var/lib/raftpay: keep one"
        mv "data-$node" "$root/var/lib/raftpay/"
    fi
    system chown -R raftpay: /var/lib/raftpay
    check_backup_folder
    units="$units raftpay@$node"
done
if [ -d gateway ]; then
    put /etc/raftpay-gateway gateway/*
    # The unit's user is made anew at each start, so everybody must be able to read all files but the key.
    chmod 644 "$root"/etc/raftpay-gateway/*.crt
    units="$units raftpay-gateway"
fi
if [ -d relay ]; then
    add_user raftpay-relay
    put /etc/raftpay-relay relay/*
    ln -sfn "$root/var/lib/raftpay-relay" "$root/etc/raftpay-relay/relay-positions"
    system chown -R raftpay-relay: /etc/raftpay-relay
    units="$units raftpay-relay"
fi
put /etc/systemd/system units/*
for unit in units/*; do
    chmod 644 "$root/etc/systemd/system/${unit##*/}"
done
system systemctl daemon-reload
# shellcheck disable=SC2086
system systemctl enable --now $units
echo "Installed$units. Remove $here now, because it holds keys."
