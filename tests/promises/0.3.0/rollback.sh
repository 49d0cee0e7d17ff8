#!/bin/sh
# A rollback restores the previous release and deletes what was added, and --to selects a release.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
for version in 1 2; do
    deployment web $version > app/web.yaml
    copepod apply -f app/ --wait
done
deployment web 3 > app/web.yaml
configmap added new > app/added.yaml
copepod apply -f app/ --wait
exists configmap/added

copepod rollback
serves web 2
is_gone configmap/added

copepod rollback --to 3
serves web 3
exists configmap/added
