# A single replica keeps what it has written to its image's VOLUME, and gets the new code in another one.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY index.php /www/\nVOLUME /www /uploads\n' >Dockerfile
app "build: ." | grep -v image: >compose.yaml
echo 1 >index.php
deploy
inside app 'echo photo >/uploads/photo'
echo 2 >index.php
deploy
serves /www/index.php 2
serves /uploads/photo photo
shoal stack rollback "$STACK"
serves /www/index.php 1
serves /uploads/photo photo
