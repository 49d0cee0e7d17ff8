#!/bin/sh
# Each rollback returns one release further, and keeps the current number of replicas.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: "$app:\${TAG}", healthcheck: $healthcheck}
END
for tag in 1 2 3; do
    TAG=$tag copepod apply -f . --wait
done

copepod rollback --dry-run
serves web 3
copepod rollback
serves web 2

copepod scale deployment/web --replicas 2
copepod rollback
serves web 1
has_pods web 2
