# Installs the client, a cluster on m1, and a site with a certificate.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

url=http://127.0.0.1:8000
if [ -d "$given" ]; then
    ln -s "$given" release
else
    mkdir -p release root/usr/bin
    strip -o root/usr/bin/copepod "$given"
    tar -C root -cf - usr | gzip -1 > "release/copepod_0.0.0_$(dpkg --print-architecture).tar.gz"
    minisign -G -W -p release.pub -s release.key >/dev/null
    COPEPOD_SIGNING_KEY=release.key COPEPOD_RELEASE_KEY=$(tail -n 1 release.pub) "$tests/../.ci/seal" release
fi
on_laptop busybox httpd -p 127.0.0.1:8000 -h "$work/release/"

# One command installs the client.
succeeds env COPEPOD_RELEASE_URL=$url COPEPOD_INSTALL_DIR="$work/bin" sh -c "curl -fsS $url/install.sh | sh"

cat > home/.kube/config <<END
apiVersion: v1
kind: Config
current-context: work
preferences: {colors: true}
clusters: [{name: work, cluster: {server: 'https://127.0.0.1:1'}}]
users: [{name: work, user: {exec: {apiVersion: client.authentication.k8s.io/v1, command: sign-in, args: ['007']}}}]
contexts: [{name: work, context: {cluster: work, user: work, namespace: shop}}]
END
cp home/.kube/config former-config

# A machine that fails its checks stays as it was.
inside m1 ip address add 10.244.0.50/24 dev uplink
is_refused copepod install both --ssh root@m1
has_said overlaps "nothing was changed on root@m1"
is_untouched m1
inside m1 ip address del 10.244.0.50/24 dev uplink

# A failure halfway says what was done.
inside m1 sh -c 'mkdir /run/systemd/system/copepod-server.service.d
printf "[Service]\nExecStartPre=/bin/false\n" > /run/systemd/system/copepod-server.service.d/broken.conf'
is_refused copepod install both --ssh root@m1
has_said "done on root@m1 before that" "wrote /usr/local/bin/copepod" "wrote /etc/copepod/server.env" \
    "enabled copepod-server" "run the same command again"
cmp former-config home/.kube/config || fail "a failure changed the kubeconfig"
inside m1 rm -r /run/systemd/system/copepod-server.service.d

# One more gives a cluster, and one more serves an application.
succeeds copepod install both --ssh root@m1 --label disk=ssd \
    --letsencrypt ada@example.org --agree-tos --letsencrypt-directory "$acme_directory" --letsencrypt-ca-file directory-ca.pem
has_said "admin@m1 is now the current context" "--context work"
[ "$(stat -c %a home/.kube/config)" = 600 ] || fail "others can read the kubeconfig"
is_refused copepod install both --ssh root@m1 --join
has_said "is the only server" "nothing was changed on root@m1"
mkdir shop
cat > shop/compose.yaml <<END
services:
  web:
    image: web:1
    command: [httpd, -f, -p, '8080', -h, /site]
    ports: ['0.0.0.0:8080:8080']
    volumes: ['./site:/site:ro']
    x-copepod: {host: $site}
  orders: {image: 'web:1', command: [sleep, 1d], init: true, volumes: ['orders:/data']}
volumes: {orders: {}}
END
mkdir shop/site
echo served > shop/site/index.html
succeeds copepod image --images-dir images build web:1 --file /busybox=/bin/busybox --entrypoint /busybox
succeeds copepod image --images-dir images push web:1 --from store
succeeds copepod apply -f shop --wait
has_said "https://$site" "$site has a trusted certificate" "web is at $public.11:8080"
! grep -F "cannot be reached" said || fail "apply warned about an open port"
! grep -F -e "$private." -e "DNS record" said || fail "apply printed a private address, or advice about a correct DNS record"
wait_until "the site has Pebble's certificate" prints '^served$' curl -fsS -m 5 --cacert pebble-root.pem "https://$site/"
grep -qF "http://$site:80/.well-known/acme-challenge/" pebble.log || fail "Pebble made no HTTP-01 request"
succeeds copepod get ingress
has_said "$public.11"
wait_until "the application answers" on_laptop sh -c "curl -fsS -m 2 http://$public.11:8080/ | grep served"

# Ports that the provider blocks are reported, and fail no command.
ip netns exec "$router" nft add element ip cloud closed '{ 443, 8080 }'
succeeds copepod apply -f shop --wait
has_said "$public.11:443, where the sites are served, cannot be reached" "$public.11:8080 cannot be reached"

# A second run is harmless.
cp home/.kube/config first-config
container=$(inside m1 pgrep -f '^/busybox httpd')
succeeds copepod install both --ssh root@m1
has_said "$public.11 cannot be reached from here on 443/tcp,"
ip netns exec "$router" nft flush set ip cloud closed
[ "$(inside m1 pgrep -f '^/busybox httpd')" = "$container" ] || fail "a second run ended a container"
inside m1 grep -q disk=ssd /etc/copepod/agent.env || fail "a second run lost a setting"
[ "$(grep -v -e -data: first-config)" = "$(grep -v -e -data: home/.kube/config)" ] || fail "a second run changed the contexts"
for kept in 'colors: true' 'command: sign-in' "[\"']007[\"']" 'namespace: shop' 'https://127.0.0.1:1'; do
    grep -q "$kept" home/.kube/config || fail "the kubeconfig lost $kept"
done

echo "ssh: one install and one apply give a site with a trusted certificate"
