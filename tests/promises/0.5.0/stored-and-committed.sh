#!/bin/sh
# A service gets its secret from the cluster, and its other settings from a committed .env.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, env_file: .env, healthcheck: $healthcheck}
END
echo THEME=light > .env
commit
copepod env set SECRET_KEY=stored
copepod apply -f . --wait
has_variable web SECRET_KEY stored
has_variable web THEME light

printf 'WORKERS=4\nSECRET_KEY=development\n' >> .env
commit
copepod apply -f . --wait
has_variable web WORKERS 4
has_variable web SECRET_KEY stored
