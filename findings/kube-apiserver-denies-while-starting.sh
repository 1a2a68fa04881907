#!/usr/bin/env bash
# kube-apiserver and kubectl 1.34.3, etcd 3.4.16, from conda-forge.
#
# A user may read Leases through a Role. It reads one in a loop while the API server is killed and started again.
#
# Expected: the connection is refused, perhaps a 503 follows, and then the request works again.
#
# What happens: for a moment, the new server answers 403 Forbidden, with the message for a missing permission: 'User "app" cannot get
# resource "leases"'. It serves requests before it has loaded the Roles. An administrator (system:masters) never sees this, so tests
# with an administrator's credentials do not either.
#
# What to do: do not treat a 403 as final if the same request has worked before, or if the server was just unreachable. Test restarts
# with a service account. A load balancer should send no requests before /readyz succeeds.
#
# Output seen:
#   before the restart: 200
#   the user was denied while the server started: yes
#   an administrator was denied: no
#   after the restart: 200
set -euo pipefail

noted=$(sed -n '/^# Output seen:/,/^set/s/^#   //p' "$0")
tmp=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$tmp"' EXIT
cd "$tmp"

micromamba create -q -y -p "$tmp/env" --override-channels -c conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 >/dev/null
PATH=$tmp/env/bin:$PATH
read -r port client peer < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(s.getsockname()[1] for s in sockets))')
openssl genrsa -out accounts.key 2048 2>/dev/null
printf 'admin-token,admin,1,system:masters\napp-token,app,2\n' >tokens.csv
etcd --listen-client-urls "http://127.0.0.1:$client" --advertise-client-urls "http://127.0.0.1:$client" \
  --listen-peer-urls "http://127.0.0.1:$peer" 2>etcd.log &

start() {
  kube-apiserver --etcd-servers "http://127.0.0.1:$client" --cert-dir certificates --secure-port "$port" --bind-address 127.0.0.1 \
    --advertise-address 127.0.0.1 --endpoint-reconciler-type none --token-auth-file tokens.csv --authorization-mode RBAC \
    --service-account-issuer https://localhost --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key 2>>server.log &
  server=$!
}

admin() {
  kubectl --server "https://127.0.0.1:$port" --certificate-authority certificates/apiserver.crt --token admin-token --cache-dir cache "$@"
}

# Prints the status of each request with this token, until one succeeds.
statuses() {
  python3 - "$port" "$1" <<'PYTHON'
import http.client, ssl, sys, time
context, end = ssl.create_default_context(cafile="certificates/apiserver.crt"), time.time() + 60
while time.time() < end:
    try:
        connection = http.client.HTTPSConnection("127.0.0.1", int(sys.argv[1]), context=context, timeout=20)
        connection.request("GET", "/apis/coordination.k8s.io/v1/namespaces/default/leases/a", headers={"Authorization": "Bearer " + sys.argv[2]})
        status = connection.getresponse().status
    except OSError:
        time.sleep(0.01)
        continue
    print(status)
    if status == 200:
        break
PYTHON
}

denied() {
  if grep -q 403 "$1"; then echo yes; else echo no; fi
}

start
for _ in $(seq 120); do admin get namespace default &>/dev/null && break || sleep 0.5; done
echo '{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "a"}}' | admin create -f - >/dev/null
admin create role app --resource leases --verb get >/dev/null
admin create rolebinding app --role app --user app >/dev/null
echo "before the restart: $(statuses app-token | tail -1)" >seen

kill -KILL "$server"
wait "$server" 2>/dev/null || true
start
statuses admin-token >admin.txt &
statuses app-token >app.txt
wait $!
{
  echo "the user was denied while the server started: $(denied app.txt)"
  echo "an administrator was denied: $(denied admin.txt)"
  echo "after the restart: $(tail -1 app.txt)"
} >>seen
cat seen

diff <(echo "$noted") seen || { echo 'This has changed: "<" is what was noted, ">" is what happens now.'; exit 1; }
