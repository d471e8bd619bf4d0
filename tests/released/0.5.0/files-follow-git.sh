# Committed files are changed and removed, also from another clone, and what the application wrote stays.
. "$(dirname "$0")/../helpers.sh"

mkdir -p ann/data
cd ann
echo one | tee app.conf data/old >data/settings
echo data/local.ini >.gitignore
app "volumes: [./app.conf:/app.conf:ro, ./data:/data]" >compose.yaml
commit
deploy
inside app 'echo mine | tee /data/settings /data/local.ini'

git clone -q . ../bob
cd ../bob
git rm -q data/old
echo two | tee app.conf >data/settings
commit
echo laptop >data/local.ini
deploy
serves /app.conf two
serves /data/settings mine
serves /data/local.ini mine
lacks /data/old
