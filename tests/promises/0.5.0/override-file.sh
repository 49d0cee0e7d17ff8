#!/bin/sh
# A directory includes compose.override.yaml once that was specified, and explicit files replace it.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, environment: {STAGE: base}, healthcheck: $healthcheck}
END
echo 'services: {web: {environment: {STAGE: development, DEBUG: "1"}}}' > compose.override.yaml
echo "services: {web: {image: $app:2, environment: {STAGE: production}}}" > compose.prod.yaml
copepod apply -f compose.yaml -f compose.override.yaml --wait
copepod apply -f . --wait
has_variable web STAGE development
has_variable web DEBUG 1

copepod apply -f compose.yaml -f compose.prod.yaml --wait --accept "drops-input:$NAMESPACE/shop/compose.override.yaml"
serves web 2
has_variable web STAGE production
has_variable web DEBUG unset
