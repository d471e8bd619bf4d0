# Code and settings in an image's VOLUME follow releases and rollbacks, also beside a label for the uploads.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY release /www/index.php\nCOPY release /config/app.yml\nVOLUME /www /config\n' >Dockerfile
{
    app "  labels: {shoal.volumes: home}" "build: ." "volumes: [uploads:/uploads]" | grep -v image:
    echo "volumes: {uploads: {}}"
} >compose.yaml
ships() {
    serves /www/index.php "$1"
    serves /config/app.yml "$1"
}
echo 1 >release
deploy
echo 2 >release
deploy
ships 2
shoal stack rollback "$STACK"
ships 1
