# The journal of a developer's database gets into the image, but not beside the database that a task has written.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY data /data\nVOLUME /data\n' >Dockerfile
app "build: ." | grep -v image: >compose.yaml
mkdir data
printf 'SQLite format 3\000seed' >data/app.db
deploy
inside app 'printf orders >>/data/app.db'
printf '\067\177\006\202\000test row' >data/app.db-wal
deploy
inside app 'grep -q orders /data/app.db; test ! -e /data/app.db-wal'
