#!/bin/sh
# Applying one file of a directory changes only its objects, and can be rolled back.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
deployment web 1 > app/web.yaml
deployment worker 1 > app/worker.yaml
copepod apply -f app/ --wait

deployment web 2 > app/web.yaml
deployment worker 2 > app/worker.yaml
copepod apply -f app/web.yaml --wait
serves web 2
serves worker 1

copepod rollback
serves web 1
serves worker 1
