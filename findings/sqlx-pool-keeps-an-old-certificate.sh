#!/usr/bin/env bash
# Packages: sqlx 0.9.0 and 0.9.1 from crates.io, with rustls; postgresql 18.6 from conda-forge.
#
# A pool's URL names its root certificate by a path. While the pool is open, the server gets a certificate from a new
# authority, and the file at that path is replaced by the new root. The pool then opens a connection.
#
# Expected: a patch release changes nothing here, so both versions read the file again, and connect.
#
# What happens: 0.9.1 rejects the server. Its connect options keep the TLS configuration of their first connection.
#
# What to do: after a renewal, give the pool newly parsed options with `set_connect_options`.
#
# Output seen:
#   0.9.0, at first: connected
#   0.9.0, after the renewal: connected
#   0.9.0, with new options: connected
#   0.9.1, at first: connected
#   0.9.1, after the renewal: invalid peer certificate: UnknownIssuer
#   0.9.1, with new options: connected
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
chmod 755 "$tmp"
bin=$tmp/packages/bin
as_user=
clean_up() {
  if [ -f "$tmp/db/postmaster.pid" ]; then $as_user "$bin/pg_ctl" -D "$tmp/db" -m immediate stop >/dev/null; fi
  rm -rf "$tmp"
}
trap clean_up EXIT
cd "$tmp"

micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$tmp/packages" postgresql=18.6 >/dev/null
mkdir db
if [ "$(id -u)" = 0 ]; then # PostgreSQL refuses to run as root.
  as_user='setpriv --reuid=65534 --regid=65534 --clear-groups'
  chown 65534:65534 db
fi
$as_user "$bin/initdb" -D "$tmp/db" -U postgres -A trust >/dev/null
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')

# Makes a new authority and a certificate from it, and starts the server with that.
renew() {
  local new=("$bin/openssl" req -x509 -newkey rsa:2048 -nodes)
  $as_user "${new[@]}" -subj "/CN=root $(date +%s%N)" -keyout db/root.key -out db/root.crt
  $as_user "${new[@]}" -subj /CN=server -keyout db/server.key -out db/server.crt -CA db/root.crt -CAkey db/root.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
  $as_user "$bin/pg_ctl" -D "$tmp/db" -l "$tmp/db/log" -w restart \
    -o "-p $port -k $tmp/db -c listen_addresses=127.0.0.1 -c ssl=on"
} >/dev/null 2>&1
export -f renew
export tmp bin as_user port
renew

cargo init --quiet --name pool --vcs none
cargo add --quiet tokio@1 --features macros,rt
cargo add --quiet idna_adapter@~1.0 # a shorter build
cat >src/main.rs <<'RUST'
use sqlx::PgPool;

async fn connect(pool: &PgPool, when: &str) {
    match pool.acquire().await {
        Ok(connection) => {
            connection.close().await.unwrap();
            println!("{when}: connected");
        }
        Err(error) => println!("{when}: {}", error.to_string().split_once(": ").unwrap().1),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let url = std::env::args().nth(1).unwrap();
    let pool = PgPool::connect_lazy(&url).unwrap();
    connect(&pool, "at first").await;
    assert!(std::process::Command::new("bash").args(["-ec", "renew"]).status().unwrap().success());
    connect(&pool, "after the renewal").await;
    pool.set_connect_options(url.parse().unwrap());
    connect(&pool, "with new options").await;
}
RUST

for version in 0.9.0 0.9.1; do
  cargo add --quiet "sqlx@=$version" --no-default-features --features postgres,runtime-tokio,tls-rustls-ring-webpki
  CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --target-dir target
  target/debug/pool "postgres://postgres@127.0.0.1:$port?sslmode=verify-full&sslrootcert=db/root.crt" | sed "s/^/$version, /"
done | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
