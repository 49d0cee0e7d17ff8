#!/bin/sh
# A smoke test reads the recent log of TYPE/NAME, which has no lines of a replaced pod.
set -eu
. "$(dirname "$0")/../library.sh"

for version in 1 2; do
    deployment web $version > web.yaml
    copepod apply -f web.yaml --wait
    serves web $version
    prints "started version $version" copepod logs deployment/web --since 10m
done

prints 'started version 1' copepod logs -l app=web --since 10m --grep 'version 1' --prefix=false
