# Reboots the three machines with one command, under traffic. A reboot ends a machine's PID namespace, and this starts it again.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

has_shut_down() { cat rebooting && [ ! -d "/proc/$(cat "$1/first")" ]; }
is_up() { inside "$1" systemctl is-system-running 2>&1 | grep -qx -e running -e degraded; }

# Requests the site from a machine. Its file `up` differs in each boot, and is empty until the machine serves again.
# A failure counts if the machine was up before and after the request.
visit() {
    before=$(cat "$1/up")
    if [ -z "$before" ] || serves_site "$1" 2>> "$1/errors"; then return; fi
    if is_up "$1" && [ "$(cat "$1/up")" = "$before" ]; then echo "a request failed at $(date +%T)"; fi
}

# Appends rows to a local volume, and prints those that were acknowledged.
write_rows() {
    row=0
    while [ -e visiting ]; do
        row=$((row + 1))
        if on_laptop timeout 20 copepod exec deployment/orders -- /busybox sh -c "echo $row >> /data/rows" > /dev/null 2>&1; then
            echo $row
        fi
        sleep 1
    done
}

# Outside a container, systemd would make the shared root file system read-only, and reboot the real machine.
for name in m1 m2 m3; do
    namespace=$(inside $name readlink /proc/1/ns/pid)
    [ "$namespace" != "$(readlink /proc/self/ns/pid)" ] || fail "$name has no PID namespace of its own"
    inside $name grep -qx copepod /run/systemd/container || fail "systemd on $name does not know that it is in a container"
done

make_leader m1
wait_until "m2 needs a reboot" prints '^m2 .* required' copepod get nodes -o wide
is_refused copepod reboot --all
has_said "orders is down until m1 is back" "--accept downtime:node/m1"

: > visiting
write_rows > rows &
visitors=$!
for name in m1 m2 m3; do
    wait_until "$name serves the site" serves_site $name
    cp $name/first $name/up
    while [ -e visiting ]; do
        visit $name
        sleep "${POLL_SECONDS:-0.05}"
    done > $name/visits 2>&1 &
    visitors="$visitors $!"
    wait_until "$name has traffic" test -s $name/visits
done
wait_until "a row is written" test -s rows

on_laptop copepod reboot --all --yes --timeout 10m > rebooting 2>&1 &
command=$!
wait_until "the reboot has started" grep "the reboot continues" rebooting
order=$(sed -n 's|^reboot node/||p' rebooting)
[ "$(echo "$order" | sort | xargs)" = "m1 m2 m3" ] || fail "the plan has the machines $order"

for name in $order; do
    wait_until "$name has shut down" has_shut_down "$name"
    : > "$name/up"
    rm "$name/first"
    for other in m1 m2 m3; do
        [ $other = "$name" ] || is_up $other || fail "$name and $other are down together"
    done

    "$tests/systemd-machine" remove "$work/$name" "$name"
    ip -n "$router" link delete "to-$name" 2> /dev/null || :
    power_on "$name"
    ip -n "$router" neighbour flush dev switch

    wait_until "$name has started its services" is_up "$name"
    wait_until "$name serves the site again" serves_site "$name"
    cp "$name/first" "$name/up"
    start_sshd "$name"
done
wait $command || fail "the reboot failed: $(cat rebooting)"

rm visiting
for visitor in $visitors; do wait "$visitor"; done
! grep -vx served m?/visits || fail "requests failed through machines that were up: $(tail m?/errors)"

succeeds copepod exec deployment/orders -- /busybox cat /data/rows
! grep -vxFf said rows || fail "acknowledged rows are lost"
succeeds copepod get nodes -o wide
! grep -e SchedulingDisabled -e required said || fail "a node is still cordoned, or still needs a reboot"
wait_for_machines 3
echo "ssh: one command reboots three machines, and none of $(cat m?/visits | wc -l) requests failed"

# The retirement begins with the site's pod on m1.
succeeds copepod drain m2 m3 --yes
succeeds copepod uncordon m2 m3
