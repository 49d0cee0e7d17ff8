#!/bin/sh
# A CI job passes the image tag and a setting in the shell, which overrides .env.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web:
    image: $app:\${TAG}
    environment: {REGION: "\${REGION}", WORKERS: "\${WORKERS:-2}"}
    healthcheck: $healthcheck
END
printf 'TAG=1\nREGION=north\n' > .env
copepod apply -f . --wait
serves web 1
has_variable web WORKERS 2

export TAG=2 WORKERS=8
copepod apply -f . --wait
serves web 2
has_variable web WORKERS 8
has_variable web REGION north
