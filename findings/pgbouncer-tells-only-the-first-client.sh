#!/usr/bin/env bash
# Packages: pgbouncer 1.18.0 from Debian 12, PostgreSQL 18.6 from conda-forge.
#
# A client connects through PgBouncer to a database that does not exist. Then a second client does the same.
#
# Expected: both get the server's error at once.
#
# What happens: the first does. The second gets no answer until `server_login_retry` has passed, which is 15 s by default and
# 6 s here. So a client with a shorter `connect_timeout` reports a timeout, and a wrong name looks like a server that is down.
#
# What to do: after a refused login, take timeouts for the same mistake. Or set `server_login_retry` to a second.
#
# Output seen:
#   first client: the database does not exist
#   second client, with a timeout of 2 s: timeout
#   third client, with a timeout of 20 s: the database does not exist
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
chmod 755 "$tmp"
bin=$tmp/postgres/bin
as_user=()
clean_up() {
  if [ -n "${pool:-}" ]; then kill "$pool" && wait "$pool" || true; fi
  if [ -f "$tmp/run/data/postmaster.pid" ]; then "${as_user[@]}" "$bin/pg_ctl" -D "$tmp/run/data" -m immediate stop >/dev/null; fi
  rm -rf "$tmp"
}
trap clean_up EXIT
cd "$tmp"

micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$tmp/postgres" postgresql=18.6 >/dev/null
apt-get download -qq 'pgbouncer=1.18.0*' libevent-2.1-7 libc-ares2 2>/dev/null
for package in *.deb; do dpkg-deb --extract "$package" debian; done
mkdir run
if [ "$(id -u)" = 0 ]; then # Neither program runs as root.
  as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
  chown 65534:65534 run
fi
cd run
"${as_user[@]}" "$bin/initdb" -D data -U postgres -A trust >/dev/null
"${as_user[@]}" "$bin/pg_ctl" -D data -l log -w -o "-p 5401 -k $PWD -c listen_addresses=" start >/dev/null

echo '"postgres" ""' >users
cat >pgbouncer.ini <<END
[databases]
* = host=$PWD port=5401
[pgbouncer]
unix_socket_dir = $PWD
listen_port = 5402
auth_type = trust
auth_file = users
server_login_retry = 6
END
LD_LIBRARY_PATH=$(echo "$tmp"/debian/usr/lib/*-linux-gnu) "${as_user[@]}" "$tmp/debian/usr/sbin/pgbouncer" -q pgbouncer.ini &
pool=$!
for _ in $(seq 100); do [ -S .s.PGSQL.5402 ] && break || sleep 0.1; done

connect() {
  local error
  error=$(PGCONNECT_TIMEOUT=$1 "$bin/psql" -h "$PWD" -p 5402 -U postgres -d missing -Xc '' 2>&1 || true)
  case $error in
    *'does not exist'*) echo 'the database does not exist' ;;
    *'timeout expired'*) echo timeout ;;
    *) echo "$error" ;;
  esac
}
seen=$(
  echo "first client: $(connect 20)"
  echo "second client, with a timeout of 2 s: $(connect 2)"
  echo "third client, with a timeout of 20 s: $(connect 20)"
)
echo "$seen"
[ "$seen" = "$noted" ] || { echo 'The behaviour has changed.' >&2; exit 1; }
