program=/usr/bin/weave-ctl
link=/usr/bin/weave
config=/etc/weave/config.toml
# Copy of the program that outlasts the package, because only it can remove what the daemon has made.
remover=/var/lib/weave/purge

# Prints the path of the running daemon's program, if there is one.
daemon_program() {
    pid=$(cat /run/weave/weave.lock 2>/dev/null) || return 0
    [ "$(cat "/proc/$pid/comm" 2>/dev/null)" != weave-ctl ] && [ "$(cat "/proc/$pid/comm" 2>/dev/null)" != weave ] ||
        readlink "/proc/$pid/exe" | sed 's/\(\.dpkg-[a-z]*\|;[0-9a-f]*\)\{0,1\} (deleted)$//'
}

reload_units() {
    [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
}