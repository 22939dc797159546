#!/bin/sh
# Stands in for Weave Net's CNI plugin. It gives each pod its recorded address, and a port like Weave Net's: without an alias,
# and with the kernel's default settings. For each pod, a file in $PODS has the address, and gets the container's ID beside it.
set -eu
PODS=/var/lib/stand-in

case $CNI_COMMAND in
VERSION)
    echo '{"cniVersion": "0.3.0", "supportedVersions": ["0.3.0"]}'
    ;;
ADD)
    name=$(echo "$CNI_ARGS" | tr ';' '\n' | sed -n 's/^K8S_POD_NAME=//p')
    address=$(cat "$PODS/$name")
    gateway=$(ip -4 -brief address show weave | sed 's/.* \([0-9.]*\)\/.*/\1/')
    port=vethwepl$(printf %.7s "$CNI_CONTAINERID")
    printf %s "$CNI_CONTAINERID" >"$PODS/$name.id"

    ip link add "$port" mtu 1376 type veth peer name "$CNI_IFNAME" mtu 1376 netns "${CNI_NETNS##*/}"
    ip link set "$port" master weave up
    ip link set "$port" type bridge_slave hairpin on
    nsenter --net="$CNI_NETNS" ip -batch - <<END
address add $address/12 dev $CNI_IFNAME
link set $CNI_IFNAME up
route add default via $gateway
END

    cat <<END
{"cniVersion": "0.3.0", "ips": [{"version": "4", "address": "$address/12", "gateway": "$gateway"}]}
END
    ;;
esac
