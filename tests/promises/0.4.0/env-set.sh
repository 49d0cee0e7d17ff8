#!/bin/sh
# Stored variables can be set and removed without a checkout, and a rollback restores them.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, env_file: .env, healthcheck: $healthcheck}
END
printf 'WORKERS=2\nDEBUG=1\n' > .env
copepod env set --from-file .env
rm .env
copepod apply -f . --wait

cd ..
SECRET_KEY=from-shell copepod env set WORKERS=4 SECRET_KEY
has_variable web WORKERS 4
has_variable web SECRET_KEY from-shell
copepod env unset DEBUG
has_variable web DEBUG unset

copepod rollback
has_variable web DEBUG 1
