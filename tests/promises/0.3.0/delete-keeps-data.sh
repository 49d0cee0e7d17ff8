#!/bin/sh
# Deleting a project keeps its volume, and the next apply finds the data.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  db: {image: $app:1, volumes: ["data:/data"], healthcheck: $healthcheck}
volumes:
  data:
END
copepod apply -f compose.yaml --wait
inside db 'echo first order > /data/orders'

copepod delete -f compose.yaml
is_gone deployment/db
exists pvc/shop-data

copepod apply -f compose.yaml --wait
prints 'first order' inside db 'cat /data/orders'
