# Starts a node in namespaces of its own, with $INIT as its first process. A kubelet ends all pods in its control groups
# that it does not know, so each node has the group $GROUP as the root of a cgroup namespace.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # Version 2 refuses processes in a group that has passed on its controllers, so each boot has a new group.
    mkdir "/sys/fs/cgroup/$GROUP-$$"
    echo $$ >"/sys/fs/cgroup/$GROUP-$$/cgroup.procs"
else
    for root in $(findmnt --noheadings --list --types cgroup --output TARGET); do
        mkdir -p "$root/$GROUP"
        for file in cpuset.cpus cpuset.mems; do
            [ ! -e "$root/$file" ] || cat "$root/$file" >"$root/$GROUP/$file"
        done
        echo $$ >"$root/$GROUP/cgroup.procs"
    done
fi
# The shell between ends at once, so that all processes in the group belong to the node.
exec unshare --mount --uts --ipc --pid --cgroup sh -c 'sh -ec "$INIT" &'
