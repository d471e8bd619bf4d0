# A checkout that lacks the uploads deletes none, and its own leftovers do not reach production.
. "$(dirname "$0")/../helpers.sh"

mkdir -p ann/uploads
cd ann
app "volumes: [./uploads:/uploads]" >compose.yaml
echo logo >uploads/logo
commit
echo first >uploads/sent
deploy --path ./uploads=copy
inside app 'echo photo >/uploads/photo'

git clone -q . ../bob
cd ../bob
echo laptop >uploads/photo
unchanged() {
    serves /uploads/sent first
    serves /uploads/photo photo
}
deploy || [ $? = 1 ] # it may stop, or go on and keep the files
unchanged
deploy --keep-files
unchanged
