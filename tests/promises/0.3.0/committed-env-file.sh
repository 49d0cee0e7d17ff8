#!/bin/sh
# Each commit of an env file is deployed, including one that removes a line.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, env_file: web.env, healthcheck: $healthcheck}
END
printf 'THEME=light\nBANNER=sale\n' > web.env
commit
copepod apply -f . --wait
has_variable web THEME light

printf 'THEME=dark\nBANNER=sale\n' > web.env
commit
copepod apply -f . --wait
has_variable web THEME dark
has_variable web BANNER sale

echo THEME=dark > web.env
commit
copepod apply -f . --wait
has_variable web BANNER unset
