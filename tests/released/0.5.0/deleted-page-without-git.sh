# A page that is deleted from a read-only directory goes, also without git.
. "$(dirname "$0")/../helpers.sh"

mkdir site
echo page | tee site/index.html >site/old.html
app "volumes: [./site:/www:ro]" >compose.yaml
deploy
rm site/old.html
deploy
serves /www/index.html page
lacks /www/old.html
