#!/usr/bin/env bash
# Unpacks HAProxy 3.0 of Debian 13 into the virtual environment, with the libraries that it needs. The tests of
# routes run with it, too, and fail without it.
set -euo pipefail

series=3.0
target=$(cd "$(dirname "$0")/../../.." && pwd)/.venv/haproxy-$series
[ -x "$target/haproxy" ] && exit 0
echo "Installing HAProxy $series …"
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir lists made
echo "deb $(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1) trixie main" >list
newer=(apt-get -qq -o Dir::Etc::SourceList="$directory/list" -o Dir::Etc::SourceParts=/dev/null
    -o Dir::State::Lists="$directory/lists" -o Dir::Cache="$directory" -o APT::Sandbox::User=root)
"${newer[@]}" update
"${newer[@]}" download haproxy libc6 libcrypt1 libgcc-s1 libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 \
    libopentracing1 libpcre2-8-0 libssl3t64 libstdc++6 libzstd1 zlib1g
for package in ./*.deb; do dpkg -x "$package" all; done
mv all/usr/lib/*-linux-gnu made/lib
mv all/usr/sbin/haproxy made/lib/
rm -rf made/lib/gconv
# The proxy's container has only /usr. For a reload, HAProxy runs its own first argument again.
cat >made/haproxy <<'END'
#!/usr/bin/sh
lib=${0%/*}/lib
exec "$lib"/ld-linux-*.so.? --inhibit-cache --library-path "$lib" --argv0 "$0" "$lib/haproxy" "$@"
END
chmod 755 made made/haproxy
found=$(made/haproxy -v)
if [[ $found != "HAProxy version $series."* ]]; then
    echo "Debian 13 no longer has HAProxy $series, but: $found" >&2
    exit 1
fi
rm -rf "$target"
mv made "$target"
