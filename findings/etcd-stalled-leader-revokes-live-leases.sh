#!/usr/bin/env bash
# etcd 3.5.16 and 3.5.30, three members: a leader that was paused for longer than a ttl can still revoke leases that
# its successor has been renewing all along. One expects that to be over since 3.5.13, which has a fix for it (issue
# 15247). It is a race: in the rounds that it loses, the old leader only logs "failed to revoke lease".
#
# A lock on such a lease gets a second holder. Move the key to a new lease whenever the Raft term has changed.
#
# Seen with both versions:
#   round 3: 40 of 40 leases have 5 s or more left; 2 s after the old leader resumes, 0 are gone
#   round 4: 40 of 40 leases have 5 s or more left; 2 s after the old leader resumes, 40 are gone
#
# It takes up to five minutes, and needs curl and dpkg-deb on x86-64. For 3.5.30, pass `3.5.30-2`.
set -euo pipefail
version=${1:-3.5.16-4} port=${2:-23790} leases=40
folder=$(mktemp -d) pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
curl -fsSL "http://deb.debian.org/debian/pool/main/e/etcd/etcd-server_${version}_amd64.deb" -o etcd.deb
dpkg-deb --fsys-tarfile etcd.deb | tar -x --strip-components=3 ./usr/bin/etcd

url() { echo "http://127.0.0.1:$((port + $1))"; }
for i in 0 1 2; do
    ./etcd --name "m$i" --initial-cluster "m0=$(url 10),m1=$(url 11),m2=$(url 12)" \
        --listen-peer-urls "$(url "1$i")" --initial-advertise-peer-urls "$(url "1$i")" \
        --listen-client-urls "$(url $i)" --advertise-client-urls "$(url $i)" 2>"$i.log" &
    pids+=($!)
done
post() { curl -s -m 2 "$(url "$follower")/v3/lease/$1" -d "$2" || true; }
# Counts the leases of this round whose remaining ttl matches a pattern.
count() { for id in $ids; do post timetolive "{\"ID\":$id}"; echo; done | grep -c "\"TTL\":\"$1\"" || true; }

for round in $(seq 20); do
    leader=
    while [ -z "$leader" ]; do
        sleep 1
        for i in 0 1 2; do
            if curl -s "$(url $i)/metrics" | grep '^etcd_server_is_leader 1' >/dev/null; then leader=$i; fi
        done
    done
    follower=$(((leader + 1) % 3))
    ids=$(seq "${round}001" "${round}0$leases")
    for id in $ids; do post grant "{\"ID\":$id,\"TTL\":8}" >/dev/null; done
    # shellcheck disable=SC2086 # one request for each id
    renewals=$(printf '{"ID":%s}' $ids)
    (while :; do post keepalive "$renewals" >/dev/null; sleep 0.5; done) &
    pids+=($!)
    kill -STOP "${pids[leader]}"
    sleep 10
    before=$(count '[5-8]')
    kill -CONT "${pids[leader]}"
    sleep 2
    gone=$(count -1)
    kill "${pids[-1]}"
    echo "round $round: $before of $leases leases have 5 s or more left; 2 s after the old leader resumes, $gone are gone"
    if [ "$before" = $leases ] && [ "$gone" -gt 0 ]; then exit 0; fi
done
echo "changed: no live lease was revoked" >&2
exit 1
