# Makes m2 and m3 servers and nodes of the cluster.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

# This token has the fingerprint of another cluster. It is made now, because one server needs no election on a slow machine.
succeeds copepod token create
foreign=$(sed -n 's/^\(copepod\.node\..*\)\.[0-9a-f]*$/\1/p' said).$(printf %064d 0)

# A machine that could not join stays as it was.
is_refused copepod install agent --ssh "ada@$public.13" --name m1
has_said "already has a running node named m1" "nothing was changed"
is_refused copepod install server --join --ssh "ada@$public.13" --name m1
has_said "already has a running server named m1" "nothing was changed"
is_refused copepod install agent --ssh "ada@$public.13" --server "$private.12"
has_said "cannot connect to the server at" "nothing was changed"
is_untouched m3

# Two further machines take one command each. No process of theirs or of the laptop shows a token or the password.
: > watching
while [ -e watching ]; do
    for name in m2 m3; do inside $name ps -eww -o args; done
    ps -ww -o args -p "$(ip netns pids "$laptop" | paste -sd,)"
    sleep "$poll_seconds"
done > processes &
watcher=$!
is_refused copepod install agent --ssh "ada@$public.12"
has_said "sudo needs a password" "nothing was changed"
: > said
# shellcheck disable=SC2094 # It answers what is asked there.
{
    wait_until "the password is asked for" grep "password for sudo" said
    printf 'wrong\r'
    wait_until "it is asked for again" sh -c "grep -c 'password for sudo on' said | grep -x 2"
    printf '%s\r' "$password"
    wait_until "the node is installed" grep -e "is running" -e error: said
} | on_laptop script -qefc "copepod install agent --ssh ada@$public.12" /dev/null > said ||
    fail "a node with a password for sudo"
! grep -F "$password" said || fail "the password was shown"
key=$(sed -n "s/^released_key='\(.*\)'$/\1/p" release/install.sh)
other_key=RWQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
is_refused env COPEPOD_RELEASE_KEY=$other_key copepod install server --join --ssh "ada@$public.13" --release "$url"
has_said "no valid signature"
is_untouched m3
succeeds env COPEPOD_RELEASE_KEY="$key" copepod install server --join --ssh "ada@$public.13" --release "$url"
rm watching
wait $watcher
for role in agent server; do
    grep -q "^/var/lib/copepod-install.*/copepod install $role" processes || fail "the process lists missed the $role's installation"
done
! grep -e 'copepod\.node\.' -e 'copepod\.server\.' -e "$password" processes || fail "a process list shows a secret"
wait_for_machines 2
succeeds copepod install server --join --ssh "ada@$public.13"
# That has restarted one of two voters, so the servers may have to elect a leader.
wait_until "the cluster accepts writes again" on_laptop copepod token create

# A machine stays in its cluster.
inside m2 sh -c 'echo "ada ALL=(ALL) NOPASSWD: ALL" > /etc/sudoers.d/ada'
is_refused copepod install both --ssh "ada@$public.12"
has_said "is a node of a cluster" "nothing was changed"
is_refused copepod install agent --ssh "ada@$public.12" --server "$private.13" --token "$foreign"
has_said "belongs to another cluster" "nothing was changed"

# The node becomes a server too, and the server a node.
succeeds copepod install both --join --ssh "ada@$public.12"
wait_until "three servers vote" prints '^3 of 3 voting' copepod server list
succeeds copepod install both --join --ssh "ada@$public.13"
wait_for_machines 3
for name in m1 m2 m3; do
    wait_until "the Ingress has the public address of $name" prints "$public.1${name#m}" copepod get ingress -o yaml
    wait_until "$name serves the site" serves_site $name
done
echo "ssh: nodes and servers join with one command each"
