dpkg -i weave_*.deb
case $(hostname) in
host1) pull caddy ;;
host2) pull nginx ;;
host3) pull nginx redis ;;
esac
