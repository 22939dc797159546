[ "$(hostname)" != host1 ] || image traefik traefik 'TRAEFIK_GLOBAL_CHECKNEWVERSION=false exec traefik'
