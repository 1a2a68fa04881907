#!/usr/bin/env bash
# Packages: postgresql 18.6 from conda-forge, with its OpenSSL. Needs `micromamba`.
#
# A server allows connections with and without TLS, and checks client certificates against its own authority. The client has a
# certificate from another authority, as it has when `~/.postgresql/postgresql.crt` belongs to another database. It connects with
# the default, `sslmode=prefer`.
#
# Expected: "first try an SSL connection; if that fails, try a non-SSL connection", as the manual says, with every version of TLS.
#
# What happens: with TLS 1.2, psql connects without TLS. With TLS 1.3 it gives up. In TLS 1.3 the client has finished its handshake
# before the server checks the certificate, so the refusal arrives as the reply to the login. Enabling TLS 1.3 can thus lock out a
# client that has always connected, unencrypted and unnoticed.
#
# What to do: write `sslmode=verify-full`, and `sslcertmode=disable` for servers that need no client certificate.
#
# Output seen:
#   TLSv1.2: connected, ssl=f
#   TLSv1.3: not connected: tlsv1 alert unknown ca
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
chmod 755 "$tmp"
bin=$tmp/packages/bin
as_user=()
clean_up() {
  if [ -f "$tmp/db/postmaster.pid" ]; then "${as_user[@]}" "$bin/pg_ctl" -D "$tmp/db" -m immediate stop >/dev/null; fi
  rm -rf "$tmp"
}
trap clean_up EXIT
cd "$tmp"

micromamba create --quiet --yes --prefix "$tmp/packages" --channel conda-forge postgresql=18.6 >/dev/null
mkdir db
if [ "$(id -u)" = 0 ]; then # PostgreSQL refuses to run as root.
  as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
  chown 65534:65534 db
fi
"${as_user[@]}" "$bin/initdb" -D "$tmp/db" -U postgres -A trust >/dev/null
certificate=("$bin/openssl" req -x509 -newkey rsa:2048 -nodes)
"${as_user[@]}" "${certificate[@]}" -subj /CN=server -keyout db/server.key -out db/server.crt 2>/dev/null
"${certificate[@]}" -subj /CN=client -keyout client.key -out client.crt 2>/dev/null
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
options="-p $port -k $tmp/db -c listen_addresses=127.0.0.1 -c ssl=on -c ssl_ca_file=server.crt"
"${as_user[@]}" "$bin/pg_ctl" -D "$tmp/db" -l "$tmp/db/log" -w -o "$options" start >/dev/null

for version in TLSv1.2 TLSv1.3; do
  target="host=127.0.0.1 port=$port user=postgres sslmode=prefer sslcert=client.crt sslkey=client.key"
  query='SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()'
  if said=$(HOME=$tmp "$bin/psql" "$target ssl_max_protocol_version=$version" -XAtc "$query" 2>&1); then
    echo "$version: connected, ssl=$said"
  else
    echo "$version: not connected: ${said##*: }"
  fi
done | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
