# The client uses another server when the one in its kubeconfig is silent or refuses connections.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

make_leader m2
hide m1
succeeds copepod create configmap failover --from-literal written=elsewhere
has_said "cannot connect to $public.11:6443; using $public.1"
reveal_all

inside m1 systemctl stop copepod-server
succeeds copepod get configmap/failover -o yaml
has_said "cannot connect to $public.11:6443; using $public.1" "written: elsewhere"
inside m1 systemctl start copepod-server
wait_for_machines 3
echo "ssh: the client fails over to another server"
