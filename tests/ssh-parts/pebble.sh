# Starts Pebble, the test server of Let's Encrypt, and a name server. Both are on the laptop's side of the NAT.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

succeeds openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=directory-ca \
    -keyout directory-ca.key -out directory-ca.pem
succeeds openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=directory \
    -CA directory-ca.pem -CAkey directory-ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=IP:$laptop_address" -keyout directory.key -out directory.pem
cat > pebble.json <<END
{"pebble": {
    "listenAddress": "$laptop_address:14000", "managementListenAddress": "$laptop_address:15000",
    "certificate": "directory.pem", "privateKey": "directory.key", "httpPort": 80, "tlsPort": 443
}}
END

# The name server answers no challenges, and knows only the names that it is given.
on_laptop PATH="$acme_programs:/usr/bin" pebble-challtestsrv -dns01 "$laptop_address:53" -management 127.0.0.1:8055 \
    -defaultIPv4 '' -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' > names.log 2>&1 &
on_laptop PATH="$acme_programs:/usr/bin" PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 \
    pebble -config pebble.json -dnsserver "$laptop_address:53" > pebble.log 2>&1 &

wait_until "Pebble answers" on_laptop curl -fsS --cacert directory-ca.pem -o pebble-root.pem "https://$laptop_address:15000/roots/0"
wait_until "the name server answers" on_laptop curl -sS http://127.0.0.1:8055/
point_name "$site" m1
wait_until "the site's name resolves" prints "^$public.11 " getent hosts "$site"
