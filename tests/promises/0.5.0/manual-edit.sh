#!/bin/sh
# An apply overwrites manual edits of the fields in its file, and keeps other edits.
set -eu
. "$(dirname "$0")/../library.sh"

mkdir app
deployment web 1 'env: [{name: THEME, value: light}]' > app/web.yaml
copepod apply -f app/ --wait

copepod annotate web owner=payments
copepod patch deployment/web -p 'spec: {template: {spec: {containers: [{name: web, env: [{name: THEME, value: dark}]}]}}}'
has_variable web THEME dark

copepod apply -f app/ --wait
has_variable web THEME light
prints payments copepod get deployment/web -o 'jsonpath={.metadata.annotations.owner}'
