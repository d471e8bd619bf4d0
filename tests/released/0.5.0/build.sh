# A stack builds its image, and a rollback brings the one before.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY release /release\n' >Dockerfile
app "build: ." | grep -v image: >compose.yaml
echo 1 >release
deploy
echo 2 >release
deploy
serves /release 2
shoal stack rollback "$STACK"
serves /release 1
