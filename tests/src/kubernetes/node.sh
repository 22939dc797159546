# First process of the node $NAME at $ADDRESS. Runs in the node's directory, which stands for its disk. $CLUSTER is the
# cluster's directory.
read -r pid _ </proc/self/stat # the old /proc has the ID outside the node
echo "$pid" >pid
[ -e /sys/fs/cgroup/cgroup.controllers ] && version=2 || version=1
mount --make-rshared /
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t bpf bpf /sys/fs/bpf
mount -t tmpfs tmpfs /run
if [ $version = 2 ]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/init
    echo $$ >/sys/fs/cgroup/init/cgroup.procs
    sed 's/[^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
else
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for controllers in $(cut -d: -f2 /proc/self/cgroup); do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
fi

# The node sees the programs of this machine, but changes none of its files.
for directory in etc opt; do
    mkdir -p $directory .$directory
    mount -t overlay -o "lowerdir=/$directory,upperdir=$PWD/$directory,workdir=$PWD/.$directory" overlay /$directory
done
for directory in /var/lib /var/log /etc/cni /opt/cni; do
    mkdir -p "disk$directory" $directory
    mount --bind "disk$directory" $directory
done
mkdir -p /opt/cni/bin /etc/cni/net.d
cp /usr/lib/cni/loopback /usr/lib/cni/portmap /opt/cni/bin
[ -e machine-id ] || tr -d - </proc/sys/kernel/random/uuid >machine-id
cp --remove-destination machine-id /etc/machine-id
hostname "$NAME"

# The kubelet would change these settings for the whole machine unless it reads the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
done

# Root may lack CAP_SYS_RESOURCE, without which no limit can be raised and no OOM score lowered.
score=$(cat /proc/self/oom_score_adj)
cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$SANDBOX"
restrict_oom_score_adj = true
cni = {bin_dir = "/opt/cni/bin", conf_dir = "/etc/cni/net.d"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {BinaryName = "$CLUSTER/runtime"}
END
# Images are never collected, because no registry could bring them back.
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: $score
maxOpenFiles: $(ulimit -Hn)
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 50Mi}
nodeStatusUpdateFrequency: 2s
END

keep containerd --config containerd.toml
for image in "$CLUSTER"/*.tar; do
    until ctr --namespace k8s.io images import "$image"; do sleep 1; done
done
until [ -e "$CLUSTER/ready" ]; do sleep 0.2; done
# The end-to-end tests of 1.20 give their readiness probes one second, in which a busy machine can't start a process.
case $(kubelet --version) in *v1.20.*) legacy="--container-runtime=remote --feature-gates=ExecProbeTimeout=false" ;; esac
keep kubelet --config=kubelet.yaml --kubeconfig="$CLUSTER/$NAME.conf" --node-ip="$ADDRESS" $legacy \
    --container-runtime-endpoint=unix:///run/containerd/containerd.sock
keep kube-proxy --kubeconfig="$CLUSTER/admin.conf" --bind-address="$ADDRESS" --proxy-mode="$(cat "$CLUSTER/proxy-mode")" \
    --cluster-cidr=10.32.0.0/12 --oom-score-adj="$score" --conntrack-max-per-core=0
wait
