#!/bin/sh
# Adds a new mark to a file in each kind of storage, and prints what it has started with.
trap 'echo "<<stopped>>"; exit 0' TERM
read -r mark </proc/sys/kernel/random/uuid
read -r build </build
[ -e /app.conf ] && read -r conf </app.conf
[ -e /run/secrets/key ] && read -r key </run/secrets/key
line="$mark|build=$build entry=$ENTRY LEVEL=$LEVEL app.conf=$conf key=$key"
for place in own anonymous named; do
    found=
    [ -e /$place/marks ] && read -r found </$place/marks
    echo "$found $mark" >/$place/marks
    line="$line|$found"
done
echo "<<$line>>"
[ "$1" = migrate ] && exit 0
sleep 99999 &
wait
