# Installs a Debian server into `disk.img` in the working directory, and leaves its `vmlinuz` and `initrd.img` beside it.
# $1 is the suite, and $2 the mirror. The kernel's command line gives each machine its name and addresses.
set -eu
suite=$1
system=systemd-sysv,udev,dbus,linux-image-cloud-amd64,apparmor,ufw,nftables,openssh-server,docker.io
tools=iproute2,iputils-ping,curl,tcpdump,procps,kmod,ethtool,bpftool,sudo
# The tests make their images from these.
programs=busybox-static,nginx,caddy,postgresql

# Each release has another network manager, so that both are tested.
if [ "$suite" = bookworm ]; then
    own=network-manager
else
    own=systemd-resolved,docker-cli,docker-compose
fi
mmdebstrap --variant=minbase --include="$system,$tools,$programs,$own" "$suite" root "$2"

if [ "$suite" = bookworm ]; then
    cat >root/etc/first-boot <<'END'
umask 077
nmcli --offline connection add type ethernet con-name lan ethernet.mac-address 52:54:00:00:00:01 ipv6.method link-local ipv6.addr-gen-mode eui64 \
    ipv4.method manual ipv4.addresses $LAB_ADDRESS ipv4.gateway $LAB_GATEWAY ipv4.dns $LAB_DNS >/etc/NetworkManager/system-connections/lan.nmconnection
END
    : >root/etc/resolv.conf
else
    cat >root/etc/first-boot <<'END'
printf '[Match]\nName=en*\n[Network]\nAddress=%s\nGateway=%s\nDNS=%s\nIPv6AcceptRA=no\n' $LAB_ADDRESS $LAB_GATEWAY $LAB_DNS >/etc/systemd/network/50-lan.network
END
    # This stands for the catch-all of some servers, which must not claim weave's interfaces. It leaves out the veths that
    # weave takes over from Docker (vethwln*): a real catch-all would have claimed those under Docker's name, and broken Docker itself.
    printf '[Match]\nName=weave* vethw[egh]* vethwl[0-9a-f]* vxlan*\n[Link]\nRequiredForOnline=no\n[Network]\nDHCP=yes\n' >root/etc/systemd/network/90-others.network
    ln -sf /run/systemd/resolve/stub-resolv.conf root/etc/resolv.conf
    chroot root systemctl enable systemd-networkd
fi
cat >root/etc/systemd/system/first-boot.service <<'END'
[Unit]
DefaultDependencies=no
ConditionPathExists=/etc/first-boot
Wants=network-pre.target
Before=network-pre.target
[Service]
Type=oneshot
ExecStart=sh -ec '. /etc/first-boot; rm /etc/first-boot'
[Install]
WantedBy=multi-user.target
END

# The machines run only in a lab's namespaces. A session of logind would cost an emulated one seconds for each command.
printf 'PermitRootLogin yes\nPermitEmptyPasswords yes\nUsePAM no\nAcceptEnv *\n' >root/etc/ssh/sshd_config.d/lab.conf
chroot root passwd --delete root
chroot root systemctl enable first-boot
chroot root systemctl disable nginx caddy postgresql apt-daily.timer apt-daily-upgrade.timer e2scrub_reap
rm -f root/etc/hostname root/etc/apt/sources.list
: >root/etc/machine-id

cp -L root/vmlinuz root/initrd.img .
mkfs.ext4 -q -F -E lazy_itable_init=0 -d root disk.img 4G
rm -rf --one-file-system root
