case $(hostname) in
host1) pull nginx caddy haproxy ;;
# Starts with errors and exits at once, so requests fail unless the address follows the health check.
host2 | host3) image nginx:alpine nginx 'trap exit TERM; nginx -g "daemon off;" & sleep 2; touch /ready; wait' ;;
esac
