#!/bin/sh
# A stopped project has no pods, and starts again with its replicas and its data.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, deploy: {replicas: 2}, healthcheck: $healthcheck}
  db: {image: $app:1, volumes: ["data:/data"], healthcheck: $healthcheck}
volumes:
  data:
END
copepod apply -f . --wait
inside db 'echo first order > /data/orders'

copepod stop web db
has_pods web 0
has_pods db 0

copepod start web db
has_pods web 2
prints 'first order' inside db 'cat /data/orders'
