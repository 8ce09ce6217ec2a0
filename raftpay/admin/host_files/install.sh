#!/bin/sh
# Installs and starts what this folder of `raftpay init` holds: a node, a gateway, a relay, or several of them.
#
#   sudo sh install.sh WHEEL_OR_CLONE
#
# Leave out the argument if raftpay is in /opt/raftpay already. The script can be repeated, and replaces no file.
# With DESTDIR=FOLDER it only copies the files into that folder, so that you can look at them or build an image.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=${DESTDIR:-}

fail() {
    echo "Error: $1" >&2
    exit 1
}

# Runs a command that changes the machine itself.
system() {
    [ -n "$root" ] || "$@"
}

add_user() {
    id "$1" > /dev/null 2>&1 || system useradd --system --user-group "$1"
}

# Copies files into a folder, with their permissions. It stops at a file that was edited or is of another cluster.
put() {
    folder=$root$1
    shift
    mkdir -p "$folder"
    for file; do
        [ -f "$file" ] || continue
        target=$folder/${file##*/}
        [ -e "$target" ] || cp --preserve=mode "$file" "$target"
        cmp -s "$file" "$target" || fail "$target differs from $file. Remove the outdated one, and run this again"
    done
}

[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this needs root: run it with sudo"
if [ $# -gt 0 ]; then
    [ -e "$1" ] || fail "$1 does not exist, expected raftpay's wheel or a clone of its repository"
    system python3 -m venv /opt/raftpay
    system /opt/raftpay/bin/pip install --quiet "$(realpath "$1")[server]"
fi
[ -n "$root" ] || [ -x /opt/raftpay/bin/raftpay ] || fail "raftpay is not in /opt/raftpay: name its wheel or a clone"

cd "$here"
umask 022
units=
for certificate in tls/node-*.crt; do
    [ -f "$certificate" ] || continue
    node=$(basename "${certificate#tls/node-}" .crt)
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
system systemctl daemon-reload
# shellcheck disable=SC2086
system systemctl enable --now $units
echo "Installed$units. Remove $here now, because it holds keys."
