dpkg -i weave_*.deb
case $(hostname) in
cloud)
    scp laptop:/run/acme/server.pem /run/acme-server.pem
    pull caddy nginx
    ;;
home) pull nginx busybox ;;
esac
