#!/bin/sh
# Each service gets its own stored env file, which a developer's local copy does not change.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: "$app:\${TAG}", env_file: .env, healthcheck: $healthcheck}
  db: {image: $app:1, env_file: db.env, healthcheck: $healthcheck}
END
echo '*.env' > .gitignore
commit
echo STAGE=production > .env
echo DB_PASSWORD=stored > db.env
copepod env set --from-file .env --from-file db.env
TAG=1 copepod apply -f . --wait

printf 'STAGE=development\nDEBUG=1\n' > .env
rm db.env
TAG=2 copepod apply -f . --wait
serves web 2
has_variable web STAGE production
has_variable web DEBUG unset
has_variable web DB_PASSWORD unset
has_variable db DB_PASSWORD stored
