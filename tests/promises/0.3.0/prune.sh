#!/bin/sh
# A Deployment that leaves the directory keeps running until an apply with --prune.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
deployment web 1 > app/web.yaml
deployment worker 1 > app/worker.yaml
copepod apply -f app/ --wait

rm app/worker.yaml
deployment web 2 > app/web.yaml
copepod plan -f app/ --prune
serves web 1
copepod apply -f app/ --wait
serves web 2
serves worker 1

copepod apply -f app/ --prune --wait
is_gone deployment/worker
serves web 2
