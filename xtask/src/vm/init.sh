#!/busybox sh
# First process of a virtual machine: mounts the host's files, then runs the commands that arrive at the virtio port.
# /variables names directories of the host: ROOT, KERNEL, REPOSITORY, TARGET.
set -e
/busybox mkdir -p /bin /proc /host /memory /new
/busybox mount -t proc proc /proc
/busybox --install -s /bin
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
. /variables
for module in /*.ko; do insmod "$module"; done
mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=262144 host /host
mount -t tmpfs tmpfs /memory
mkdir /memory/changes /memory/work
mount -t overlay -o "lowerdir=/host$ROOT,upperdir=/memory/changes,workdir=/memory/work" overlay /new

add() { mkdir -p "/new$2" && mount -t "$1" "$1" "/new$2"; }
share() { mkdir -p "/new$2" && mount -o bind "/host$1" "/new$2"; }
add proc /proc
add sysfs /sys
add bpf /sys/fs/bpf
add cgroup2 /sys/fs/cgroup
# On a real host, systemd passes on the controllers and sets a name. Kubernetes needs both.
sed 's/[^ ]*/+&/g' /new/sys/fs/cgroup/cgroup.controllers >/new/sys/fs/cgroup/cgroup.subtree_control
hostname guest
add devtmpfs /dev
add devpts /dev/pts
add tmpfs /dev/shm
add tmpfs /run
# Docker cannot keep its images in an overlay file system.
add tmpfs /lab
export TMPDIR=/lab HOME=/lab
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin
ln -s fd/1 /new/dev/stdout
ln -s fd/2 /new/dev/stderr
share "$KERNEL/usr/lib/modules" /usr/lib/modules
if [ "$ROOT" != / ]; then
    share "$REPOSITORY" "$REPOSITORY"
    share "$TARGET" "$TARGET"
    mkdir -p /new/var && ln -s /run /new/var/run
fi
ip link set lo up
until [ -e /new/dev/vport*p1 ]; do sleep 0.1; done
# On a real host, udev and Docker load these two modules. The kernel loads all others on demand.
exec switch_root /new /bin/sh -c 'modprobe -a tun br_netfilter; port=$(echo /dev/vport*p1); sh <>$port >&0 2>&0; exit'
