#!/usr/bin/env bash
# Packages: pgpool2 4.3.5 from Debian 12, PostgreSQL 18.6 from conda-forge.
#
# Pgpool-II sends reads to a standby, but keeps those of a transaction on the primary once it has written. A client saves a
# round trip: it sends BEGIN and its first write in one message. Then it reads.
#
# Expected: the read goes to the primary, and sees the write, as it does when both statements are sent alone.
#
# What happens: that holds for an INSERT, and for a CALL that comes first. After "BEGIN; CALL", the read goes to the standby, and
# the transaction does not see the row that its procedure has inserted. In every order, the standby has seen no BEGIN, so a later
# SAVEPOINT fails with a FATAL error.
#
# What to do: behind Pgpool, send BEGIN in a message of its own.
#
# Output seen:
#   BEGIN | CALL: rows 1; the savepoint works
#   BEGIN; INSERT: rows 1; the savepoint fails
#   BEGIN; CALL: rows 0; the savepoint fails
#   CALL; BEGIN: rows 1; the savepoint fails
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
chmod 755 "$tmp"
bin=$tmp/postgres/bin
as_user=()
clean_up() {
  if [ -n "${pool:-}" ]; then kill -INT "$pool" && wait "$pool" || true; fi
  for db in "$tmp"/run/{primary,standby}; do
    if [ -f "$db/postmaster.pid" ]; then "${as_user[@]}" "$bin/pg_ctl" -D "$db" -m immediate stop >/dev/null; fi
  done
  rm -rf "$tmp"
}
trap clean_up EXIT
cd "$tmp"

micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$tmp/postgres" postgresql=18.6 >/dev/null
apt-get download -qq 'pgpool2=4.3.5*' 'libpgpool2=4.3.5*' libmemcached11 libhashkit2 libpq5 2>/dev/null
for package in *.deb; do dpkg-deb --extract "$package" debian; done
mkdir run
if [ "$(id -u)" = 0 ]; then # PostgreSQL refuses to run as root.
  as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
  chown 65534:65534 run
fi
cd run
start() { "${as_user[@]}" "$bin/pg_ctl" -D "$1" -l "$1.log" -w -o "-p $2 -k $PWD -c listen_addresses=" start >/dev/null; }
sql() { "$bin/psql" -h "$PWD" -U postgres -XqAt -p "$@"; }
"${as_user[@]}" "$bin/initdb" -D primary -U postgres -A trust >/dev/null
start primary 5401
sql 5401 -c 'CREATE TABLE orders (id int)' -c 'CREATE PROCEDURE place() LANGUAGE sql AS $$ INSERT INTO orders VALUES (1) $$'
"${as_user[@]}" "$bin/pg_basebackup" -D standby -h "$PWD" -p 5401 -U postgres -R -c fast
start standby 5402

cat >pgpool.conf <<END
backend_clustering_mode = 'streaming_replication'
listen_addresses = ''
pcp_listen_addresses = ''
port = 5403
socket_dir = '$PWD'
pcp_socket_dir = '$PWD'
logdir = '$PWD'
pid_file_name = '$PWD/pgpool.pid'
pool_passwd = ''
sr_check_user = 'postgres'
load_balance_mode = on
backend_hostname0 = '$PWD'
backend_port0 = 5401
backend_weight0 = 0
backend_hostname1 = '$PWD'
backend_port1 = 5402
backend_weight1 = 1
END
touch pcp.conf
libraries=$(echo "$tmp"/debian/usr/lib/*-linux-gnu):$tmp/debian/usr/lib
LD_LIBRARY_PATH=$libraries "${as_user[@]}" "$tmp/debian/usr/sbin/pgpool" -n -f pgpool.conf -F pcp.conf 2>pgpool.log &
pool=$!
for _ in $(seq 100); do sql 5403 -c SELECT >/dev/null 2>&1 && break || sleep 0.1; done

try() {
  local rows savepoint=works
  rows=$(sql 5403 "$@" -c 'SELECT count(*) FROM orders' -c ROLLBACK 2>/dev/null)
  sql 5403 -v ON_ERROR_STOP=1 "$@" -c 'SAVEPOINT before' -c ROLLBACK 2>/dev/null || savepoint=fails
  echo "rows $rows; the savepoint $savepoint"
}
{
  echo "BEGIN | CALL: $(try -c BEGIN -c 'CALL place()')"
  echo "BEGIN; INSERT: $(try -c 'BEGIN; INSERT INTO orders VALUES (1)')"
  echo "BEGIN; CALL: $(try -c 'BEGIN; CALL place()')"
  echo "CALL; BEGIN: $(try -c 'CALL place(); BEGIN')"
} | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
