#!/bin/sh
# A deploy job rolls back when apply --wait fails because the new version crashes.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
deployment web 1 > app/web.yaml
copepod apply -f app/ --wait

deployment web 2 'command: [/bin/false]' > app/web.yaml
exits 1 copepod apply -f app/ --wait
prints /bin/false copepod get deployment/web -o 'jsonpath={.spec.template.spec.containers[0].command[0]}'
copepod rollback
serves web 1
