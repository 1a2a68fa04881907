#!/usr/bin/env bash
# Packages: sqlx 0.9.1 from crates.io; mysql-server and mysql-client 8.4.2 from conda-forge.
#
# An application uses sqlx with the features `mysql` and `runtime-tokio`. An administrator creates its user, and tries the
# password with the `mysql` client. The application is deployed, and works. Later, the server restarts.
#
# Expected: the same program logs in with the same password again.
#
# What happens: every login fails, until another client has logged in as that user. MySQL's default login method needs TLS or
# RSA, unless the password is in a cache in the server's memory. In sqlx 0.9, both are optional features.
#
# What to do: enable one of sqlx's TLS features, or `mysql-rsa`.
#
# Output seen:
#   before the restart: logged in
#   after the restart: error with configuration: RSA auth backend disabled
#   after a login of the mysql client: logged in
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
server=
stop() { if [ -n "$server" ]; then kill "$server"; wait "$server"; server=; fi; }
trap 'stop; rm -rf "$tmp"' EXIT
cd "$tmp"

micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$tmp/mysql" mysql-{server,client}=8.4.2
cargo init --quiet --name login --vcs none
cargo add --quiet sqlx@=0.9.1 --no-default-features --features mysql,runtime-tokio
cargo add --quiet tokio@1 --features macros,rt
cargo add --quiet idna_adapter@~1.0 # a shorter build
cat >src/main.rs <<'RUST'
use sqlx::{Connection, MySqlConnection};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    match MySqlConnection::connect(&std::env::args().nth(1).unwrap()).await {
        Ok(_) => println!("logged in"),
        Err(error) => println!("{error}"),
    }
}
RUST
CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --target-dir target

port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
mysqld=("$tmp/mysql/bin/mysqld" --no-defaults --user=root --datadir="$tmp/db" --log-error="$tmp/log")
client() { mysql/bin/mysql --no-defaults --socket="$tmp/socket" "$@" 2>/dev/null; }
start() {
  "${mysqld[@]}" --socket="$tmp/socket" --bind-address=127.0.0.1 --port="$port" --mysqlx=OFF &
  server=$!
  until client -uroot -e 'DO 1'; do kill -0 "$server"; sleep 0.5; done
}
log_in() { echo "$1: $(target/debug/login "mysql://shop:secret@127.0.0.1:$port" | cut -d';' -f1)" | tee -a seen; }

"${mysqld[@]}" --initialize-insecure
start
client -uroot -e "CREATE USER shop IDENTIFIED BY 'secret'"
client -ushop -psecret -e 'DO 1'
log_in 'before the restart'
stop
start
log_in 'after the restart'
client -ushop -psecret -e 'DO 1'
log_in 'after a login of the mysql client'

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
