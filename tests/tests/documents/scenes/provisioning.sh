tar -xf /tmp/provisioning.tar -C / --keep-directory-symlink --skip-old-files

# The test searches this directory for secrets.
mkdir /run/seen
systemd-run sh -c 'while sleep 0.2; do cat /proc/[0-9]*/cmdline; done >/run/seen/processes 2>/dev/null'
