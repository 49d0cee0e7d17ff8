# Runs every command that talks to a cluster. The laptop reaches only m1, and m2 is the leader.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

# These work on the local machine, on files or on a backup repository.
exempt agent 'agent status' 'agent stop-pods' server 'server recover' check 'check agent' 'check both' 'check server'
exempt 'config check' 'config current-context' 'config get-contexts' 'config set-context' 'config show' 'config use-context'
exempt 'image build' 'image import' 'image list' 'image prune' 'image remove' completion convert
exempt 'backup delete' 'backup undelete' 'backup verify'
exempt up down kubeconfig bench 'lab heal' 'lab partition' 'lab status' 'lab stop'

hide m2
hide m3
is_refused curl -ksS -m 1 "https://$public.12:6443/readyz"

# Servers
runs server transfer m3
runs server list
has_said "3 of 3 voting"
runs version
has_said m1 m2 m3
runs log-level server/m2 debug --for 5s
runs log-level node/m3 debug --for 5s
runs token create
has_said copepod.node.
runs letsencrypt off
runs letsencrypt on grace@example.org --agree-tos --directory "$acme_directory" --ca-file directory-ca.pem
runs letsencrypt status
has_said "$acme_directory for grace@example.org"

# Releases. The pod runs on a hidden node, and does not exit while the file /busy exists.
mkdir notes
cat > notes/compose.yaml <<'END'
services:
  notes:
    image: notes:1
    command:
      - sh
      - -c
      - |
        trap 'while [ -e /busy ]; do /busybox sleep 0.2; done; exit' TERM
        /busybox httpd -p 8000 -h /data
        while echo "$$GREETING"; do /busybox sleep 0.2; done
    environment: {GREETING: '${GREETING:-hello}'}
    x-copepod: {host: notes.test, port: 8000}
    stop_grace_period: 1h
    volumes: ['data:/data']
volumes: {data: {}}
END
runs cordon m1 m2
runs image push web:1 --name notes:1 --images-dir images --from store
mkdir -p home/.docker
echo '{"auths": {"registry.test": {"auth": "YWRhOnNlY3JldA=="}}}' > home/.docker/config.json
runs image login registry.test --from-docker
has_said secret/login-registry.test
runs plan -f notes
has_said notes-data
runs apply -f notes --wait
has_said "notes.test has no trusted certificate" "notes.test. A $public.1"
runs uncordon m1 m2
runs reboot m3 --dry-run
has_said "reboot node/m3"
# The agent notices this marker in time for reboot.sh.
inside m2 touch /run/reboot-required
point_name notes.test m1
runs apply -f notes --wait
has_said "notes.test has a trusted certificate"
runs env set GREETING=welcome --project-name notes
runs env list --project-name notes
has_said GREETING
runs env unset GREETING --project-name notes
runs releases notes
runs rollback notes --yes
runs rollout pause deployment/notes
runs rollout resume deployment/notes
runs rollout restart deployment/notes
runs rollout status deployment/notes
runs rollout history deployment/notes
runs rollout undo deployment/notes
runs scale deployment/notes --replicas 1
runs ps notes
runs ps -A
runs restart notes
runs stop notes
runs start notes
runs rollout status deployment/notes

# Containers
echo remember > note
succeeds copepod get pods -o name
pod=$(sed -n 's|^pod/\(notes-.*\)|\1|p' said)
runs exec "$pod" -- /busybox sh -c '/busybox mkdir -p /bin && /busybox --install -s /bin'
runs cp note "$pod:/data/note"
runs run notes -- cat /data/note
has_said remember
runs logs "$pod" --tail 1
has_said welcome
start attach "$pod"
wait_until "attach shows the output" grep welcome started
stop
start port-forward "$pod" 8001:8000
wait_until "the forwarded port answers" prints remember curl -fsS -m 5 http://127.0.0.1:8001/note
stop

# Objects and their history
runs create namespace team
runs create configmap colours --from-literal sky=blue -n team
runs create secret generic database --from-literal user=shop -n team
runs create secret tls directory --cert directory.pem --key directory.key -n team
runs create secret docker-registry pull --docker-server registry.test --docker-username ci --docker-password secret -n team
runs create volume media -n team
runs create serviceaccount ci -n team
runs create rolebinding ci --clusterrole view --serviceaccount team:ci -n team
runs create token ci -n team
runs get configmap/colours -n team -o 'jsonpath={.metadata.resourceVersion}'
revision=$(cat said)
runs patch configmap/colours -n team -p '{"data": {"sky": "grey"}}'
runs history configmap/colours -n team
has_said colours
runs undo last --yes -n team
runs diff configmap/colours -n team --at "$revision"
runs describe configmap/colours -n team
has_said blue
runs audit secret/database -n team
has_said create

# Troubleshooting
runs status
runs why deployment/notes
runs events
has_said notes
wait_until "m3 has metrics" prints '^m3 ' copepod top nodes
runs top nodes
runs top disks
has_said m1 m2 m3
runs report -o report.tar.gz
succeeds tar -tf report.tar.gz
has_said m1 m2 m3
start console --no-browser --port 8002
wait_until "the console prints its link" grep '#code=' started
succeeds curl -fsS -d "$(sed -n 's/.*#code=//p' started)" http://127.0.0.1:8002/console/login
succeeds curl -fsS -H "Authorization: Bearer $(cat said)" http://127.0.0.1:8002/api/v1/nodes
has_said NodeList
stop

# Alerts
mkdir -p receiver/cgi-bin
cat > receiver/cgi-bin/alert <<END
#!/bin/sh
head -c "\$CONTENT_LENGTH" >> $work/alerts
printf 'Content-Type: text/plain\r\n\r\n'
END
chmod +x receiver/cgi-bin/alert
succeeds busybox httpd -p "$laptop_address:8003" -h "$work/receiver"
runs alerts
runs alerts allow "$laptop_address"
runs alerts add-receiver hook "http://$laptop_address:8003/cgi-bin/alert"
runs alerts test hook
wait_until "the alert arrives" test -s alerts
runs alerts remove-receiver hook
runs alerts silence --all --for 1h
runs alerts unsilence "$(grep -owE '[0-9a-f]{6}' said | head -n 1)"

# Backups. The servers and the laptop share the repository's directory.
echo first-password > old-password
echo second-password > new-password
runs backup saved/ --no-password
has_said "2 of 2 volumes"
runs restore saved/ --volumes metadata.name=notes-data -n default --to-namespace team --node m2
runs backup schedule yearly "$work/scheduled/" --cron '0 3 1 1 *' --password-file old-password
wait_until "the first scheduled backup is complete" prints 'reason: Completed' copepod get backupschedule/yearly -o yaml
runs backup run yearly
has_said "CA key"
runs backup list
has_said notes-data
runs backup change-password "$work/scheduled/" --password-file old-password --new-password-file new-password --yes
runs backup files notes-data
has_said note
runs volume restore notes-data --to-claim restored --to-namespace team --node m2
runs patch backupschedule/yearly --type merge -p '{"spec": {"suspend": true}}'
runs backup resume yearly
runs delete backupschedule/yearly

# Volumes
find_copy() {
    wait_until "$1 has a copy that is $2" prints "default/notes-data  *$1  *$2" copepod volume list
    runs volume list
    copy=$(grep "default/notes-data  *$1  *$2" said | cut -d ' ' -f 1)
}

# The first move cannot finish before it is cancelled, because its pod does not exit.
runs exec "$pod" -- touch /busy
start volume move notes-data --to m2
wait_until "the move waits for the pod" prints Terminating copepod get pod "$pod"
runs volume cancel notes-data
! wait "$started" || fail "the cancelled move succeeded"
runs delete pod "$pod" --grace-period 1
runs rollout status deployment/notes
runs volume move notes-data --to m2
find_copy m3 Moved
runs volume adopt "$copy" --yes
find_copy m2 Unused
runs volume delete "$copy" --yes
runs label node/m1 disk=ssd
succeeds env EDITOR='sed -i s/ssd$/nvme/' copepod edit node/m1
record edit
has_said edited
runs taint m1 trial:PreferNoSchedule
runs taint m1 trial-
runs cordon m1
runs annotate pvc/notes-data copepod.io/standby=1h --overwrite
wait_until "m2 has a standby" prints 'm2 (.* old)' copepod get pvc/notes-data
runs volume promote notes-data --yes
wait_until "the promoted volume has the note" prints remember copepod exec deployment/notes -- /busybox cat /data/note
runs annotate pvc/notes-data copepod.io/standby=off --overwrite
find_copy m3 Unused
runs volume delete "$copy" --yes
runs drain m2 --move-volumes --yes
runs uncordon m1 m2

# Users and keys
runs user add grace --role view -n team
runs user invite grace -n team
runs login "$(grep -o 'copepod\.[^ ]*' said | head -n 1)" --kubeconfig grace.kubeconfig
runs get configmap/colours -n team --kubeconfig grace.kubeconfig
runs user list
has_said grace
runs user resume --all
runs user remove grace
runs revoke --user oidc:lin@example.org
runs keys list
old_key=$(awk 'NR == 2 { print $1 }' said)
runs keys rotate
runs keys drop -- "$old_key"
runs keys issuer
runs encryption rotate
runs encryption status
has_said m1 m2 m3
runs ca rotate
runs ca status
runs ca bundle
[ "$(grep -c 'BEGIN CERTIFICATE' said)" -ge 2 ] || fail "the bundle is missing a CA"

# Upgrades. One more byte makes the binary another build.
cp bin/copepod next-copepod
echo >> next-copepod
runs upgrade hold
runs upgrade next-copepod --sha256 "$(sha256sum next-copepod | cut -d ' ' -f 1)" --timeout 10m
runs upgrade status
runs upgrade rollback --timeout 10m
runs upgrade finalize
wait_for_machines 3

# Machines. These commands need SSH, so only the leader stays hidden.
reveal_all
hide m2
runs server remove m3
runs uninstall --ssh "ada@$public.13" --yes
is_untouched m3
runs install agent --ssh "ada@$public.13"
runs install server --join --ssh "ada@$public.13"
wait_until "three servers vote" prints '^3 of 3 voting' copepod server list
runs install both --join --ssh "ada@$public.13"
wait_for_machines 3

# A machine that was retired with its data can join again.
runs uninstall --ssh "ada@$public.13" --yes --keep-data
runs install both --join --ssh "ada@$public.13"
has_said "moved the state of its removed server"
wait_for_machines 3
reveal_all

check_coverage
echo "ssh: every client command works while the laptop cannot reach the leader"
