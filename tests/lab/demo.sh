#!/usr/bin/env bash
# Runs the README's quick start on two Docker Engines on this machine, and cleans up.
export LAB=${LAB:-demo} ENGINE=${ENGINE:-native}
. "$(dirname "$0")/lib/hosts.sh"
. "$LIB/readme.sh"
trap 'code=$?; lab down; rm -rf "$WORK"; exit $code' EXIT

say() { printf '\n==== %s\n' "$*"; }
typed() { on "$1" bash -c "PATH='$BUNDLE/rootfs':\$PATH; $2"; } # N COMMAND

say 'Starting two hosts in namespaces, each with its own Docker Engine. This takes about 5 seconds.'
lab down
lab up 2
lab image
for number in 1 2; do readme_prepare $number; done
lab ps
echo 'The images alpine and nginx:alpine are small local stand-ins, so nothing is pulled.'

say 'Running the quick start. This takes about 20 seconds.'
follow_quick_start

say 'It works: client reached shop by name on another host, encrypted, and intruder was denied.'
echo 'The hosts are removed now. To experiment with three hosts of your own, run: make lab'
