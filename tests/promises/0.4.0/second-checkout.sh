#!/bin/sh
# A clone with another name updates the project of the first checkout, and keeps its data.
set -eu
. "$(dirname "$0")/../library.sh"

cat > compose.yaml <<END
services:
  web: {image: $app:1, volumes: ["data:/data"], healthcheck: $healthcheck}
volumes:
  data:
END
commit
copepod apply -f . --wait
inside web 'echo first order > /data/orders'

git clone --quiet . ../build-17
cd ../build-17
sed -i 's/app:1/app:2/' compose.yaml
commit
copepod apply -f . --wait
serves web 2
prints 'first order' inside web 'cat /data/orders'
is_gone pvc/build-17-data
