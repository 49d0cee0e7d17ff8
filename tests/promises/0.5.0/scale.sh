#!/bin/sh
# A Compose service keeps the number of replicas that it was scaled to, even 0.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: "$app:\${TAG}", healthcheck: $healthcheck}
END
TAG=1 copepod apply -f . --wait
copepod scale deployment/web --replicas 2
TAG=2 copepod apply -f . --wait
has_pods web 2
serves web 2

copepod scale deployment/web --replicas 0
TAG=3 copepod apply -f . --wait
has_pods web 0
copepod scale deployment/web --replicas 1
serves web 3
