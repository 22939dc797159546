case $(hostname) in
host1) pull nginx caddy haproxy ;;
# Exits at once, so requests fail unless the proxy tries another replica.
host2) pull nginx:alpine ;;
# Starts with errors, so requests fail unless the name follows the health check.
host3) image nginx:alpine nginx 'trap "sleep 5; exit" TERM; nginx -g "daemon off;" & sleep 3; touch /ready; wait' ;;
esac
