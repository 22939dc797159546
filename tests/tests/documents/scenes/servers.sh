ufw allow ssh
ufw allow 6783/tcp
ufw allow 6783:6784/udp
ufw --force enable
case $(hostname) in
host1) pull busybox nginx caddy ;;
host2) pull busybox nginx ;;
host3)
    pull nginx postgres
    # This machine also plays the laptop, as only it can log in to all three.
    mkdir -p .ssh
    echo 'StrictHostKeyChecking accept-new' >.ssh/config
    ;;
esac

# Prints everything that weave could leave behind.
cat >/usr/local/bin/traces <<'END'
#!/bin/sh
{ ip -o link; ip rule; nft list ruleset; docker network ls; systemctl list-units --all; cat /proc/[0-9]*/comm; } 2>/dev/null | grep -i 'weave\|vethw\|vxlan\|xdp'
ip xfrm state
ip xfrm policy
find /etc /usr/bin /usr/lib/systemd /usr/lib/udev /var/lib /run /sys/fs/bpf -path /var/lib/docker -prune -o -iname '*weave*' -print
END
chmod +x /usr/local/bin/traces
