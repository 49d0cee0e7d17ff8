#!/bin/sh
# An apply with one invalid object changes and prunes nothing.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
deployment web 1 > app/web.yaml
configmap old unused > app/old.yaml
copepod apply -f app/ --prune --wait

rm app/old.yaml
deployment web 2 > app/web.yaml
configmap Invalid_Name any > app/invalid.yaml
exits 1 copepod apply -f app/ --prune --wait
serves web 1
exists configmap/old

rm app/invalid.yaml
copepod apply -f app/ --prune --wait
serves web 2
is_gone configmap/old
