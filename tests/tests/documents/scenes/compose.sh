dpkg -i weave_*.deb
case $(hostname) in
host1)
    # This host resolves names as Ubuntu's servers do.
    id systemd-resolve || useradd --system systemd-resolve
    id messagebus || useradd --system messagebus
    mkdir -p /run/dbus /etc/systemd/resolved.conf.d
    printf '[Resolve]\nDNS=%s\nLLMNR=no\n' "$(sed -n 's/^nameserver //p' /etc/resolv.conf)" >/etc/systemd/resolved.conf.d/lab.conf
    dbus-daemon --system --fork --nopidfile
    systemd-run --unit=systemd-resolved --service-type=notify /usr/lib/systemd/systemd-resolved
    ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf

    scp laptop:/run/acme/server.pem /run/acme-server.pem
    pull caddy
    ;;
host2) pull nginx ;;
host3) pull nginx postgres ;;
esac
