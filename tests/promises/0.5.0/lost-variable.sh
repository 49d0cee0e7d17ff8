#!/bin/sh
# An apply that would lose a value from the shell fails and deploys nothing.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web:
    image: $app:\${TAG}
    environment: {DATABASE_URL: "\${DATABASE_URL:-sqlite}"}
    healthcheck: $healthcheck
END
TAG=1 DATABASE_URL=postgres copepod apply -f . --wait

export TAG=2
unset DATABASE_URL
exits 1 copepod apply -f . --wait
serves web 1

copepod env set DATABASE_URL=postgres
copepod apply -f . --wait
serves web 2
has_variable web DATABASE_URL postgres
