#!/bin/sh
# Installs weave @VERSION@, or replaces another version. It starts nothing that has not run before.
#
#     sh install.sh [--prefix DIR] [--from URL] [--key FILE]
#
# The archive is taken from beside this script, or else downloaded. It must have the checksum that stands below, so
# this script is the only file that you have to trust. If the release is signed, or --key names the publisher's public
# key, that checksum must also be in a SHA256SUMS with a valid signature.

# All work is in a function, so that a download of this script that breaks off does nothing.
main() {
    set -eu
    prefix=/usr/local
    url='@URL@'
    key='@KEY@'
    checksums='@CHECKSUMS@'

    while [ $# -gt 0 ]; do
        case $1 in
        --prefix) prefix=${2:?--prefix needs a directory} ;;
        --from) url=${2:?--from needs an address} ;;
        --key) key=$(grep -E '^(ssh|ecdsa|sk)-' "${2:?--key needs a file}") || fail "--key needs a file with a public SSH key" ;;
        *) fail "usage: sh install.sh [--prefix DIR] [--from URL] [--key FILE]" ;;
        esac
        shift 2
    done
    case $prefix in /*) ;; *) prefix=$PWD/$prefix ;; esac
    case "$(uname -s) $(uname -m)" in
    "Linux x86_64") name=weave-@VERSION@-linux-amd64 ;;
    "Linux aarch64") name=weave-@VERSION@-linux-arm64 ;;
    *) fail "weave runs on Linux on x86_64 and aarch64, not on $(uname -sm)" ;;
    esac
    expected=$(echo "$checksums" | sed -n "s/  $name.tar.gz\$//p")
    [ -n "$expected" ] || fail "this release has no $name.tar.gz"
    { mkdir -p "$prefix" && [ -w "$prefix" ]; } 2>/dev/null || fail "cannot write to $prefix: run this script as root"

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    [ -z "$key" ] || verify_signature
    fetch "$name.tar.gz" "$work/archive"
    found=$(sha256sum <"$work/archive")
    [ "${found%% *}" = "$expected" ] ||
        fail "$name.tar.gz has the checksum ${found%% *} instead of $expected; nothing was installed"

    tar -xzf "$work/archive" -C "$work"
    cd "$work/$name"
    sed -i "s|/usr/local|$prefix|" lib/systemd/system/*
    umask 022
    find . -type f | while read -r file; do
        # A new file replaces the old one, from which a daemon may be running.
        mkdir -p "$prefix/${file%/*}"
        cp "$file" "$prefix/$file.new"
        mv -f "$prefix/$file.new" "$prefix/$file"
    done
    cd /
    # Weave Net's script has this name, too.
    [ -e "$prefix/bin/weave" ] || [ -L "$prefix/bin/weave" ] || ln -s weave-ctl "$prefix/bin/weave"
    echo "Installed $prefix/bin/weave-ctl, version @VERSION@."
    command -v nft >/dev/null || [ -x /usr/sbin/nft ] || echo "weave also needs the package nftables." >&2

    if [ "$prefix" = /usr/local ] && [ -d /run/systemd/system ]; then
        systemctl daemon-reload || true
    fi
    pid=$(cat /run/weave/weave.lock 2>/dev/null) || pid=none
    if [ "$(readlink "/proc/$pid/exe")" = "$prefix/bin/weave-ctl (deleted)" ]; then
        "$prefix/bin/weave-ctl" --local restart
    else
        echo "Next: 'weave-ctl init' creates a cluster, and 'weave-ctl join' joins one. See $prefix/share/doc/weave/tutorials/getting-started.md"
    fi
}

# Fails unless $key has signed the archive's checksum.
verify_signature() {
    command -v ssh-keygen >/dev/null || fail "install OpenSSH's ssh-keygen, which verifies the signature"
    fetch SHA256SUMS "$work/sums"
    fetch SHA256SUMS.sig "$work/signature"
    printf '%s\n' "$key" | sed 's/^/weave /' >"$work/signers"
    ssh-keygen -Y verify -f "$work/signers" -I weave -n weave-release -s "$work/signature" <"$work/sums" ||
        fail "SHA256SUMS has no valid signature from the publisher's key; nothing was installed"
    grep -qxF "$expected  $name.tar.gz" "$work/sums" ||
        fail "the signed SHA256SUMS belongs to another release than this script; nothing was installed"
}

# Copies a file of the release to $2.
fetch() {
    if [ -f "$0" ] && [ -f "$(dirname "$0")/$1" ]; then
        cp "$(dirname "$0")/$1" "$2"
        return
    fi
    [ -n "$url" ] || fail "put $1 beside this script, or name the address of its directory with --from"
    echo "Downloading $url/$1"
    if command -v curl >/dev/null; then
        curl --fail --silent --show-error --location --output "$2" "$url/$1" || fail "cannot download $1"
    else
        wget -q -O "$2" "$url/$1" || fail "cannot download $1; that needs curl or wget"
    fi
}

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

main "$@"
