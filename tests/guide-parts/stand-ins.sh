# Provides what a reader of the guide has: a checkout, an image builder, DNS records, registries, a bucket, an ntfy server
# and a log collector.
# shellcheck shell=sh disable=SC2154 # tests/guide sets the shared variables.
set -eu

# Runs a command on the laptop, with the reader's settings.
at_home() {
    on_laptop CONTAINERS_STORAGE_CONF="$work/storage.conf" BUILDAH_ISOLATION=chroot LANG=C.UTF-8 USER=ada \
        ACME_OPTIONS="--letsencrypt-directory https://$laptop_address:14000/dir --letsencrypt-ca-file $work/directory-ca.pem" "$@"
}

# `provide NAME` puts the script on standard input into the laptop's PATH.
provide() {
    { echo '#!/bin/sh' && cat; } > "bin/$1"
    chmod +x "bin/$1"
}

# `add_name HOST ADDRESS` gives the laptop another address, at which a stand-in serves that host.
add_name() {
    ip -n "$laptop" address replace "$2/24" dev uplink
    succeeds curl -fsS -d "{\"host\": \"$1\", \"addresses\": [\"$2\"]}" http://127.0.0.1:8055/add-a
}

# `start_registry HOST ADDRESS [SETTING]`
start_registry() {
    add_name "$1" "$2"
    cat > "$1.yaml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: $work/$1}}
http: {addr: "$2:443", tls: {certificate: $work/internet.pem, key: $work/internet.key}}
${3:-}
END
    on_laptop docker-registry serve "$1.yaml" > "$1.log" 2>&1 &
    wait_until "$1 answers" on_laptop curl -sS "https://$1/v2/"
}

# `commit_image NAME DIRECTORY SETTING...` stores a directory as an image in the laptop's builder.
commit_image() {
    image=$1
    container=$(at_home buildah from scratch)
    succeeds_at_home buildah add "$container" "$2" /
    shift 2
    succeeds_at_home buildah config --env PATH=/usr/local/bin:/bin "$@" "$container"
    succeeds_at_home buildah commit --format docker --rm "$container" "$image"
}

succeeds_at_home() { at_home "$@" < /dev/null > said 2>&1 || fail "$*"; }

# The programs of the laptop.
strip -o bin/copepod "$binary"
ln -s "$(command -v git)" bin/git
provide scp <<END
exec /usr/bin/scp -O -F $work/ssh-config "\$@"
END
# Copepod finds no working Docker, so it uses Buildah, and never an engine of the real machine.
provide docker <<'END'
[ "$1" = build ] && exec buildah "$@"
END
provide cargo <<END
[ "\$1" != --version ] || exec echo cargo $(sed -n 's/^rust-version = "\(.*\)"$/\1/p' "$tests/../Cargo.toml")
mkdir -p target/demo && ln -sf $work/bin/copepod target/demo/copepod
END
provide power-off <<END
for name; do kill -9 "\$(cat "$work/\$name/first")"; done
END
provide point-name <<END
curl -fsS -d "{\\"host\\": \\"\$1\\"}" http://127.0.0.1:8055/clear-a
curl -fsS -d "{\\"host\\": \\"\$1\\", \\"addresses\\": [\\"\$2\\"]}" http://127.0.0.1:8055/add-a
END
# `collected COUNT PATTERN` waits until the collector has at least so many matching lines.
provide collected <<'END'
deadline=$(($(date +%s) + 120))
until [ "$(grep -c -e "$2" ~/.collected)" -ge "$1" ]; do
    [ "$(date +%s)" -lt "$deadline" ] || exit 1
    sleep 0.5
done
END
: > home/.collected

mkdir home/copepod
tar -C "$tests/.." -c Cargo.toml .ci manifests | tar -C home/copepod -x
printf '[user]\nname = Ada\nemail = ada@example.org\n[init]\ndefaultBranch = main\n' > home/.gitconfig

# One certificate serves all stand-ins. The laptop and the machines trust its CA.
names=DNS:registry-1.docker.io,DNS:registry.example.org,DNS:s3.example.org,DNS:ntfy.example.org,DNS:ping.example.org
names=$names,DNS:logs.example.org
succeeds openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=internet \
    -CA directory-ca.pem -CAkey directory-ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=$names" -keyout internet.key -out internet.pem
cat directory-ca.pem >> pebble-root.pem
for name in $machines; do
    inside "$name" sh -c "cat $work/pebble-root.pem >> /etc/ssl/certs/ca-certificates.crt"
    # Otherwise root's home directory would be that of the real machine.
    inside "$name" mount -t tmpfs -o mode=700 machine /root
done

for host in www.$site staging.example.org blog.example.org; do point_name "$host" m1; done
for host in s3 ntfy ping logs; do add_name $host.example.org 198.51.100.3; done
on_laptop python3 "$tests/guide-parts/services.py" 198.51.100.3 internet.pem internet.key > services.log 2>&1 &
wait_until "the bucket answers" on_laptop curl -sS https://s3.example.org/

# shellcheck disable=SC2016 # These dollar signs are part of the salt.
perl -e 'print "ada:", crypt("registry-token", q($2b$04$) . "." x 22), "\n"' > registry-users
echo registry-token > home/registry-token
start_registry registry-1.docker.io 198.51.100.4
start_registry registry.example.org 198.51.100.5 "auth: {htpasswd: {realm: example, path: $work/registry-users}}"

# vfs copies the whole image for each layer, but works on any file system.
for driver in overlay vfs; do
    cat > storage.conf <<END
[storage]
driver = "$driver"
graphroot = "$work/$driver"
runroot = "$work/$driver.run"
[storage.options.overlay]
skip_mount_home = "true"
END
    if at_home buildah info > /dev/null 2>&1; then break; fi
done

# The images are made of this machine's packages. Debian's already has what the example installs.
mkdir images
"$tests/src/cluster/workloads/django/images.sh" "$work/images"
mkdir -p images/debian/bin images/debian/usr/local/bin
mkdir -m 1777 images/debian/tmp
cp -R images/postgres/etc images/debian/
cp /bin/busybox "$(readlink images/postgres/usr/local/bin/psql)" images/debian/bin/
ldd images/debian/bin/psql | grep -o '/[^ ]*' | xargs cp -L --parents -t images/debian
for applet in $(/bin/busybox --list | grep -vx busybox); do ln -s busybox "images/debian/bin/$applet"; done
printf '#!/bin/sh\n' > images/debian/bin/apt-get
cat > images/debian/usr/local/bin/printenv <<'END'
#!/bin/sh
/bin/busybox awk 'BEGIN { print ENVIRON[ARGV[1]] }' "$1"
END
chmod +x images/debian/bin/apt-get images/debian/usr/local/bin/printenv
cp images/debian/usr/local/bin/printenv images/postgres/usr/local/bin/

# rsyslog comes from the downloaded packages, or else from this machine.
mkdir shipper
for package in "$SHIPPER_PACKAGES"/*.deb; do
    [ ! -e "$package" ] || dpkg-deb --extract "$package" shipper
done
libraries=usr/lib/$(cc -print-multiarch)
mkdir -p images/debian/usr/sbin "images/debian/$libraries/rsyslog" images/debian/etc/ssl/certs
modules=$(printf "$libraries/rsyslog/%s.so " imfile lmnet lmnetstrms lmnsd_gtls lmnsd_ptcp lmregexp lmtcpclt lmzlibw)
# glibc loads libgcc when a thread ends.
for file in usr/sbin/rsyslogd $modules "$libraries/libgcc_s.so.1"; do
    cp "shipper/$file" "images/debian/$file" 2> /dev/null || cp "/$file" "images/debian/$file"
    LD_LIBRARY_PATH=$work/shipper/$libraries ldd "images/debian/$file" | sed -n 's/.*=> \(.*\) (.*/\1/p' |
        xargs -r cp -L -t "images/debian/$libraries"
done
cp directory-ca.pem images/debian/etc/ssl/certs/ca-certificates.crt

commit_image docker.io/library/python:3.12-slim images/python
commit_image docker.io/library/debian:12-slim images/debian
commit_image postgres images/postgres --entrypoint '["entrypoint"]' --cmd postgres --stop-signal SIGINT \
    --volume /var/lib/postgresql/data --port 5432
commit_image search images/debian --cmd 'sleep 1d' --stop-signal SIGKILL
succeeds_at_home buildah push postgres docker://registry-1.docker.io/library/postgres:17
succeeds_at_home buildah push --creds ada:registry-token search docker://registry.example.org/search:1
