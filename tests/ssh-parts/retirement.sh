# Retires m1 under traffic. It is the leader and the kubeconfig's server, and has a volume and the site's only pod.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

succeeds copepod exec deployment/orders -- /busybox sh -c '/busybox seq 100000 > /data/orders'
succeeds copepod get pods --field-selector spec.nodeName=m1 -o name
has_said pod/web- pod/orders-
make_leader m1

is_refused copepod uninstall --ssh root@m1
has_said "drain node/m1" "withdraw the address of node/m1" "remove server/m1" "nothing was changed"
has_said "the DNS record of $site points to this machine"
point_name "$site" m2

: > visiting
visitors=
for name in m2 m3; do
    wait_until "$name serves the site" serves_site $name
    while [ -e visiting ]; do
        serves_site $name || echo "a request failed at $(date +%T)"
        sleep "${POLL_SECONDS:-0.02}"
    done > $name/visits 2>&1 &
    visitors="$visitors $!"
    wait_until "$name has traffic" test -s $name/visits
done

succeeds copepod uninstall --ssh root@m1 --yes
has_said "root@m1 is retired" "your context now uses the server at $public.1"
is_untouched m1
! inside m1 pgrep -a 'copepod|busybox' || fail "m1 still has processes"
inside m1 ip link set uplink down

wait_for_machines 2
succeeds copepod exec deployment/orders -- /busybox sha256sum /data/orders
has_said "$(seq 100000 | sha256sum | cut -d ' ' -f 1)"
is_refused copepod get node/m1
has_said "not found"
! grep -F "$public.11" home/.kube/config || fail "the kubeconfig still has the address of m1"

rm visiting
for visitor in $visitors; do wait "$visitor"; done
! grep -vx served m2/visits m3/visits || fail "requests failed while m1 was retired"
echo "ssh: the first machine is retired with its data moved, and none of $(cat m2/visits m3/visits | wc -l) requests failed"
