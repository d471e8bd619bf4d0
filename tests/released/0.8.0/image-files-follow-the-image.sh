# In an image's VOLUME, the image's files follow a release and written ones stay, until the volume is renewed.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY index.php /www/\nVOLUME /www\n' >Dockerfile
app "build: ." | grep -v image: >compose.yaml
echo 1 >index.php
deploy
echo 2 >index.php
deploy
serves /www/index.php 2
inside app 'echo photo >/www/photo'
echo 3 >index.php
deploy
serves /www/index.php 3
serves /www/photo photo

deploy --renew-anon-volumes
serves /www/index.php 3
lacks /www/photo
shoal stack rollback "$STACK"
serves /www/photo photo
