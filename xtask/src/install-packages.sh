#!/bin/sh
# Installs these packages of Debian for the tests, which start servers of their own: no service is started now, and none at
# the next boot.
set -eu
export DEBIAN_FRONTEND=noninteractive

apt-get update -q || echo "going on with the package lists that are there" >&2

# Exit code 101 from this file keeps packages from starting their services. An existing file is kept.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
    trap 'rm -f "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod 755 "$policy"
fi

apt-get install -q -y --no-install-recommends -o DPkg::Lock::Timeout=120 "$@"

if [ -d /run/systemd/system ]; then
    for service in redis-server prometheus postgresql pgbouncer pgpool2 nutcracker; do
        case " $* " in
        *" $service "*) systemctl disable --now "$service.service" ;;
        esac
    done
fi
