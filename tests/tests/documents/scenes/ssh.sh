# The archive has newer libraries than the machine if that lacks updates, and its programs need them.
tar -xf /tmp/servers.tar -C / --keep-directory-symlink --keep-newer-files --warning=no-ignore-newer
rm /tmp/servers.tar
ln -sf "$(ls /usr/lib/postgresql/*/bin/psql | tail -n 1)" /usr/local/bin/psql

id sshd || useradd --system sshd
usermod --password '*' root
ssh-keygen -y -f .ssh/id_ed25519 >.ssh/authorized_keys
echo "* $(cat .ssh/authorized_keys)" >.ssh/known_hosts
mkdir -p /run/sshd
/usr/sbin/sshd -f /dev/null -h /root/.ssh/id_ed25519 -o 'Subsystem sftp internal-sftp'
