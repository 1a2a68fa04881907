#!/usr/bin/env bash
# Packages: postgresql 14.23 and 18.6 from conda-forge.
#
# A table has 20,003 rows, a primary key (kind, key) and an index on "until". This query wants the three rows of one kind:
#
#   SELECT array_agg(key ORDER BY until) FROM value WHERE kind = 'rare'
#
# It runs with enable_sort = off, as code does that must keep its ORDER BY … LIMIT queries on their indexes.
#
# Expected: the setting does not matter, because the query has no ORDER BY of its own, and an aggregate can sort its input.
#
# What happens: that holds on 14. On 18, the planner delivers an aggregate's input sorted, and does not fall back to letting
# the aggregate sort. To avoid sorting three rows, it reads all rows through the index on "until", with accurate statistics.
#
# What to do: also set enable_presorted_aggregate = off, which 14 does not know, or order by an expression that no index has.
#
# Output seen:
#   14.23, ORDER BY until: value_pkey
#   14.23, ORDER BY until + 0: value_pkey
#   18.6, ORDER BY until: value_until_idx and 20000 other rows
#   18.6, ORDER BY until + 0: value_pkey
#   18.6, without presorted aggregates: value_pkey
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
chmod 755 "$tmp"
trap 'rm -rf "$tmp"' EXIT
cd "$tmp"
as_user=()
if [ "$(id -u)" = 0 ]; then # PostgreSQL refuses to run as root.
  as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
  chown 65534:65534 .
fi

sql() { "${as_user[@]}" "$tmp/$version/bin/postgres" --single -F -c exit_on_error=on -D "$tmp/db-$version" postgres 2>>log; }

plan() { # $1: the aggregate's order. $2: a further setting.
  sql <<SQL | sed -n 's/.*Index Scan using \([a-z_]*\).*/\1/p; s/.*Rows Removed by Filter: \([0-9]*\).*/and \1 other rows/p' | paste -sd ' '
SET enable_sort = off; ${2:-}
EXPLAIN ANALYZE SELECT array_agg(key ORDER BY $1) FROM value WHERE kind = 'rare'
SQL
}

{
  for version in 14.23 18.6; do
    micromamba create --quiet --yes --prefix "$tmp/$version" --override-channels --channel conda-forge "postgresql=$version" >/dev/null
    "${as_user[@]}" "$tmp/$version/bin/initdb" -D "$tmp/db-$version" -U postgres -A trust --no-sync >/dev/null
    sql >/dev/null <<'SQL'
CREATE TABLE value (kind text, key int, until int, PRIMARY KEY (kind, key))
CREATE INDEX ON value (until)
INSERT INTO value SELECT CASE WHEN n > 3 THEN 'common' ELSE 'rare' END, n, n FROM generate_series(1, 20003) n
ANALYZE value
SQL
    for order in 'until' 'until + 0'; do
      echo "$version, ORDER BY $order: $(plan "$order")"
    done
  done
  echo "$version, without presorted aggregates: $(plan until 'SET enable_presorted_aggregate = off')"
} | tee seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
