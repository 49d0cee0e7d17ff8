#!/bin/sh
# A migration runs once for each version, and the previous release serves if it fails.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web:
    image: $app:\${TAG}
    depends_on: {migrate: {condition: service_completed_successfully}}
    volumes: ["data:/data:ro"]
    healthcheck: $healthcheck
  migrate:
    image: $app:\${TAG}
    command: [sh, -c, '[ \$\$VERSION != 3 ] && echo -n "v\$\$VERSION;" >> /data/schema']
    volumes: ["data:/data"]
volumes:
  data:
END
for tag in 1 2 2; do
    TAG=$tag copepod apply -f . --wait
done
prints 'v1;v2;' inside web 'cat /data/schema'

TAG=3 exits 1 copepod apply -f . --wait
serves web 2
