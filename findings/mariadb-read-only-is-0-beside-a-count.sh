#!/usr/bin/env bash
# Packages: mariadb-server-core and mariadb-client-core 10.11.19 from Debian 12.
#
# A health check asks a server in one query whether it is read-only, and how many rows a table has. The server is read-only.
#
# Expected: `@@read_only` is 1, whatever else the query selects.
#
# What happens: beside the aggregate, it is 0, so a replica looks like a primary. Other switches, such as
# `@@autocommit`, also turn into 0. Numeric variables stay right.
#
# What to do: select the variable alone, or in an expression such as `@@read_only + 0`.
#
# Output seen:
#   SELECT @@read_only FROM t: 1
#   SELECT @@read_only, COUNT(*) FROM t: 0 1
#   SELECT @@read_only + 0, COUNT(*) FROM t: 1 1
#   SELECT @@autocommit, @@max_connections, COUNT(*) FROM t: 0 20 1
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server"; fi; rm -rf "$tmp"' EXIT
cd "$tmp"

apt-get download -qq mariadb-{server,client}-core=1:10.11.19-0+deb12u1 liburing2 libpmem1 libndctl6 libdaxctl1 libnuma1 2>/dev/null
for package in *.deb; do dpkg --extract "$package" root; done
export LD_LIBRARY_PATH=$(echo "$tmp"/root/usr/lib/*-linux-gnu)
mkdir data
root/usr/sbin/mariadbd --no-defaults --user="$(id -un)" --basedir="$tmp/root/usr" --datadir="$tmp/data" \
    --socket="$tmp/socket" --skip-networking --skip-grant-tables --max-connections=20 2>log &
server=$!
sql() { root/usr/bin/mariadb --no-defaults --socket="$tmp/socket" --skip-column-names --execute "$1"; }
for _ in $(seq 300); do sql 'DO 1' 2>/dev/null && break || sleep 0.2; done
sql 'CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1); SET GLOBAL read_only = ON'

seen=$(for query in 'SELECT @@read_only FROM t' 'SELECT @@read_only, COUNT(*) FROM t' \
    'SELECT @@read_only + 0, COUNT(*) FROM t' \
    'SELECT @@autocommit, @@max_connections, COUNT(*) FROM t'; do
    echo "$query: $(sql "USE shop; $query" | tr '\t' ' ')"
done)
echo "$seen"
[ "$seen" = "$noted" ]
