# What a local run has left in a volume's directory is sent only with `--path`.
. "$(dirname "$0")/../helpers.sh"

mkdir data
echo seed >data/seed
app "volumes: [./data:/data]" >compose.yaml
commit
deploy
echo laptop >data/app.ini
deploy || [ $? = 1 ] # it may stop, or go on without the file
lacks /data/app.ini
deploy --keep-files
lacks /data/app.ini
deploy --path ./data=copy
serves /data/app.ini laptop
