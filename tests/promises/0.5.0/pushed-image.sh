#!/bin/sh
# A push takes effect at the next apply, and an apply after a rollback keeps the restored image.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: copepod.local/shop:1, healthcheck: $healthcheck}
END
push 1
copepod apply -f . --wait
push 2
serves web 1
copepod apply -f . --wait
serves web 2

copepod rollback
copepod apply -f . --wait
serves web 1

push 3
copepod apply -f . --wait
serves web 3
