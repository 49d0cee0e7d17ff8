# The functions that tests/guide and the parts of tests/ssh share. The file `said` has the output of the last command.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

clean() {
    set +e
    rm -f watching visiting
    for name in $machines; do is_off "$name" || kill -9 "$(cat "$name/first")"; done
    ip netns pids "$laptop" | xargs -r kill -9
    wait
    for name in $machines; do "$tests/systemd-machine" remove "$work/$name" "$name"; done
    umount -l "$work"/m?/machine
    ip netns delete "$laptop"
    ip netns delete "$router"
    rm -rf "$work"
}

fail() {
    for name in $machines; do is_off "$name" || inside "$name" journalctl --no-pager -n 30 >&2 || :; done
    cat said >&2
    echo "FAILED: $*" >&2
    exit 1
}

wait_until() {
    what=$1
    shift
    for _ in $(seq 600); do
        if "$@" > polled 2>&1; then return; fi
        sleep "$poll_seconds"
    done
    fail "gave up waiting until $what; the last attempt printed: $(cat polled)"
}

# After a shutdown, the ID of a machine's first process may belong to any process of the real machine.
is_off() { ! grep -qsw "copepod-$1" "/proc/$(cat "$1/first" 2> /dev/null)/cgroup"; }

inside() {
    if is_off "$1"; then
        echo "error: $1 is not running" >&2
        return 1
    fi

    first=$(cat "$1/first")
    shift
    "$tests/systemd-machine" enter "$first" env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

# Boots a machine, and connects it to the router.
power_on() {
    "$tests/systemd-machine" start "$work/$1" "$1" "$private.1${1#m}" >> "$1/console" 2>&1 &
    wait_until "$1 has a first process" pgrep -P $! -x systemd
    pgrep -P $! -x systemd > "$1/first"
    nsenter -t "$(cat "$1/first")" -n ip link set away name "to-$1" netns "$router"
    ip -n "$router" link set "to-$1" master switch up
}

start_sshd() {
    inside "$1" mkdir -p /run/sshd
    inside "$1" /usr/sbin/sshd -f /dev/null -h "$work/host-key" -o AuthorizedKeysFile=/etc/ssh/test-keys -o UsePAM=no
}

# Runs a command on the laptop, which trusts only Pebble's root and has no directory of Rust in its PATH.
# `ip netns exec` gives each command a mount namespace of its own.
on_laptop() {
    # shellcheck disable=SC2016
    ip netns exec "$laptop" sh -ec 'mount --bind "$0" /etc/resolv.conf; exec "$@"' "$work/resolv.conf" \
        env -i PATH="$work/bin:/usr/bin:/bin" HOME="$work/home" SHELL=/bin/sh \
        KUBECONFIG="$work/home/.kube/config" SSL_CERT_FILE="$work/pebble-root.pem" "$@"
}

succeeds() { on_laptop "$@" < /dev/null > said 2>&1 || fail "$*"; }
is_refused() { ! on_laptop "$@" < /dev/null > said 2>&1 || fail "it succeeded: $*"; }
has_said() { for words; do grep -qF -e "$words" said || fail "it did not say: $words"; done; }

is_untouched() {
    wait_until "the temporary binary of $1 is gone" inside "$1" sh -c '! ls -d /var/lib/copepod-install.*'
    [ -z "$(inside "$1" find /etc/copepod /var/lib/copepod/ /usr/local/bin/copepod ! -type d 2>/dev/null)" ] || fail "$1 has files"
}

# `prints PATTERN COMMAND...` succeeds if the command succeeds on the laptop and prints a matching line.
prints() {
    pattern=$1
    shift
    printed=$(on_laptop "$@" < /dev/null) || return
    echo "$printed"
    echo "$printed" | grep -q -e "$pattern"
}

# Requests the site from a machine, and verifies its certificate.
serves_site() {
    prints '^served$' curl -fsS -m 30 --cacert pebble-root.pem --resolve "$site:443:$public.1${1#m}" "https://$site/"
}

# The router drops the laptop's connections to a hidden machine.
hide() { ip netns exec "$router" nft add element ip cloud hidden "{ $private.1${1#m} }"; }
reveal_all() { ip netns exec "$router" nft flush set ip cloud hidden; }

# `point_name HOST MACHINE` replaces the DNS record of a host.
point_name() {
    succeeds curl -fsS -d "{\"host\": \"$1\"}" http://127.0.0.1:8055/clear-a
    succeeds curl -fsS -d "{\"host\": \"$1\", \"addresses\": [\"$public.1${2#m}\"]}" http://127.0.0.1:8055/add-a
}

wait_for_machines() {
    wait_until "$1 nodes are ready" on_laptop sh -c "copepod get nodes | grep -c ' Ready' | grep -x $1"
    wait_until "$1 servers vote" prints "^$1 of $1 voting" copepod server list
    wait_until "the cluster accepts writes" on_laptop copepod token create
    wait_until "the nodes are connected to the leader" all_machines_answer
}

make_leader() {
    if prints "^$1 .* leader " copepod server list > /dev/null; then return; fi

    wait_until "$1 leads" on_laptop copepod server transfer "$1"
    wait_until "the nodes are connected to $1" all_machines_answer
}

all_machines_answer() { on_laptop copepod upgrade status > statuses && ! grep unreachable statuses; }
