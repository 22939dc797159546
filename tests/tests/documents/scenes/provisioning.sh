# The archive has newer libraries than the machine if that lacks updates, and its programs need them.
tar -xf /tmp/provisioning.tar -C / --keep-directory-symlink --keep-newer-files --warning=no-ignore-newer

# The test searches this directory for secrets.
mkdir /run/seen
systemd-run sh -c 'while sleep 0.2; do cat /proc/[0-9]*/cmdline; done >/run/seen/processes 2>/dev/null'
