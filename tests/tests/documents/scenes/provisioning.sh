tar -xf /tmp/provisioning.tar -C / --keep-directory-symlink --skip-old-files

id sshd || useradd --system sshd
usermod --password '*' root
ssh-keygen -y -f .ssh/id_ed25519 >.ssh/authorized_keys
echo "* $(cat .ssh/authorized_keys)" >.ssh/known_hosts
mkdir -p /run/sshd
/usr/sbin/sshd -f /dev/null -h /root/.ssh/id_ed25519 -o 'Subsystem sftp internal-sftp'

# The test searches this directory for secrets.
mkdir /run/seen
systemd-run sh -c 'while sleep 0.2; do cat /proc/[0-9]*/cmdline; done >/run/seen/processes 2>/dev/null'
