dpkg -i weave_*.deb
case $(hostname) in
cloud) pull caddy ;;
home) pull nginx ;;
office) pull busybox ;;
esac
