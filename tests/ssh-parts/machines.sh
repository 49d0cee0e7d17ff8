# Starts the laptop, the machines, and the router between them.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

: > said
mkdir -p bin home/.kube
echo "nameserver $laptop_address" > resolv.conf

for namespace in "$laptop" $router; do
    ip netns add "$namespace"
    ip -n "$namespace" link set lo up
done
ip -n "$router" link add switch address 02:00:00:00:00:02 up type bridge
ip -n "$router" address add "$private.2/24" dev switch
ip -n "$router" link add internet up type veth peer name uplink netns "$laptop"
ip -n "$router" address add "${laptop_address%.*}.1/24" dev internet
ip -n "$laptop" address add "$laptop_address/24" dev uplink
ip -n "$laptop" link set uplink up
ip -n "$laptop" route add "$public.0/24" via "${laptop_address%.*}.1"

# `address_map FROM TO` pairs each machine's address in one network with its address in the other.
address_map() { for name in $machines; do echo "$1.1${name#m} : $2.1${name#m}"; done | paste -sd,; }

ip netns exec "$router" sysctl -qw net.ipv4.ip_forward=1
ip netns exec "$router" nft -f - <<END
table ip cloud {
    set hidden { type ipv4_addr; }
    set closed { type inet_service; }
    chain inbound {
        type nat hook prerouting priority dstnat
        iifname internet dnat to ip daddr map { $(address_map "$public" "$private") }
    }
    chain outbound {
        type nat hook postrouting priority srcnat
        oifname internet snat to ip saddr map { $(address_map "$private" "$public") }
    }
    chain firewall {
        type filter hook forward priority filter
        iifname internet ct direction original ip daddr @hidden drop
        iifname internet ct direction original tcp dport @closed drop
    }
}
END

ssh-keygen -q -t ed25519 -N '' -f key
ssh-keygen -q -t ed25519 -N '' -f host-key
echo "* $(cat host-key.pub)" > known-hosts
cat > ssh-config <<END
Host m1
    HostName $public.11
Host *
    IdentityFile $work/key
    UserKnownHostsFile $work/known-hosts
END
# ssh finds its configuration by the user's account, and not by HOME.
printf '#!/bin/sh\nexec /usr/bin/ssh -F %s "$@"\n' "$work/ssh-config" > bin/ssh
chmod +x bin/ssh

for name in $machines; do
    mkdir -p "$name/data" "$name/log" "$name/machine"
    mount -t tmpfs machine "$name/machine"
    power_on "$name"
    wait_until "systemd runs on $name" inside "$name" systemctl is-system-running
    inside "$name" sh -e <<END
useradd --create-home --home-dir /var/lib/ada --shell /bin/bash ada
echo "ada:$password" | chpasswd
echo 'echo a login script prints this' > /var/lib/ada/.bashrc
echo "$private.1${name#m} $name" >> /etc/hosts
rm -f /etc/resolv.conf
install -m 644 $work/resolv.conf /etc/resolv.conf
install -m 644 $work/key.pub /etc/ssh/test-keys
END
    start_sshd "$name"
done
inside m2 sh -c 'echo "ada ALL=(ALL) ALL" > /etc/sudoers.d/ada'
inside m3 sh -c 'echo "ada ALL=(ALL) NOPASSWD: ALL" > /etc/sudoers.d/ada'

succeeds ssh "root@$public.11" true
is_refused ssh "root@$private.11" true
has_said "Network is unreachable"
