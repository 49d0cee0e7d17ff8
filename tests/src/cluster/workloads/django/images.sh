#!/bin/bash
# Makes root file systems that stand in for the images python, nginx and postgres, from this machine's packages.
# Usage: images.sh DIRECTORY
set -euo pipefail
cd "$1"

# copy ROOT PATH...: files and directories, with the libraries that they need
copy() {
    local root=$1
    shift
    cp -RL --parents "$@" "$root"
    find -L "$@" -type f \( -perm -u+x -o -name '*.so' \) -exec ldd {} + 2>/dev/null |
        grep -oP '\s\K/\S+(?= \()' | sort -u | xargs -r cp -L --parents -t "$root" || true
}

for root in python nginx postgres; do
    mkdir -p "$root"/{bin,etc,run,usr/local/bin}
    mkdir -m 1777 "$root/tmp"
    cp /bin/busybox "$root/bin/"
    for applet in sh cat chown chmod mkdir sleep start-stop-daemon; do ln -s busybox "$root/bin/$applet"; done
    printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/:/bin/sh nobody:x:65534:65534::/:/bin/sh >"$root/etc/passwd"
    printf '%s\n' root:x:0: postgres:x:999: nogroup:x:65534: >"$root/etc/group"
done

python=$(readlink -f /usr/bin/python3)
packages=/usr/lib/python3/dist-packages
mkdir -p python/usr/lib "python$packages"
tar -C /usr/lib -c --exclude={test,'config-*',lib2to3,pydoc_data,ensurepip,sitecustomize.py} "${python##*/}" | tar -C python/usr/lib -x
for package in django asgiref sqlparse gunicorn psycopg2 pytz pkg_resources packaging typing_extensions.py; do
    [ ! -e "$packages/$package" ] || tar -C "$packages" -c --exclude={LC_MESSAGES,contrib} "$package" | tar -C "python$packages" -x
done
copy python "$python" "/usr/lib/${python##*/}/lib-dynload" "$packages/psycopg2"
tar -C / -c --exclude={posix,right} usr/share/zoneinfo | tar -C python -x
ln -s "$python" python/usr/local/bin/python
printf '#!/bin/sh\nexec python -m gunicorn "$@"\n' >python/usr/local/bin/gunicorn
# The requirements are there already.
printf '#!/bin/sh\nexec python -c "import django, gunicorn, psycopg2"\n' >python/usr/local/bin/pip

copy nginx /usr/sbin/nginx
mkdir -p nginx/etc/nginx nginx/var/lib/nginx nginx/var/log/nginx
ln -s /dev/null nginx/var/log/nginx/access.log

programs=$(find /usr/lib/postgresql -maxdepth 2 -name bin | sort -V | tail -1)
copy postgres "$programs"/{postgres,initdb,pg_isready,pg_dump,pg_restore,psql} "${programs%/bin}"/lib/{plpgsql,dict_snowball}.so
shared=/usr/share/postgresql/$(basename "${programs%/bin}")
tar -c --exclude={man,extension/'[a-o]*'} -h "$shared" /usr/share/zoneinfo/UTC 2>/dev/null | tar -C postgres -x
for program in postgres initdb pg_isready pg_dump pg_restore psql; do ln -s "$programs/$program" postgres/usr/local/bin/; done
mkdir -p postgres/var/lib/postgresql/data postgres/var/run/postgresql
chmod 1777 postgres/var/run/postgresql
cat >postgres/usr/local/bin/entrypoint <<'END'
#!/bin/sh
set -e
[ "$1" = postgres ] || exec "$@"
export PGDATA=/var/lib/postgresql/data
if [ -w /etc/passwd ]; then
    chown postgres "$PGDATA"
    chmod 700 "$PGDATA"
    exec start-stop-daemon -S -c postgres -n none -a "$0" -- "$@"
fi
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --no-sync --no-locale -E UTF8 -U "$POSTGRES_USER" --pwfile /tmp/password -A trust
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "CREATE DATABASE $POSTGRES_USER" | postgres --single postgres
fi
exec postgres -h '*'
END
chmod 755 python/usr/local/bin/{gunicorn,pip} postgres/usr/local/bin/entrypoint
