#!/bin/sh
# Packs the programs of `make shipped`, stripped, as a tarball and a Debian package. `make dist` calls it.
set -eu
umask 022

here=broker/cli/dist
out="$CARGO_TARGET_DIR/dist"
version=$("$CARGO_TARGET_DIR/shipped/busbar" --version | cut -d ' ' -f 2)
name="busbar-$version-$(uname -m)-linux"
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
rm -rf "$out"
mkdir -p "$out" "$stage/$name"

strip -o "$stage/$name/busbar" "$CARGO_TARGET_DIR/shipped/busbar"
strip -o "$stage/$name/busbar-bench" "$CARGO_TARGET_DIR/release/busbar-bench"
install -m 644 "$here/busbar.service" "$here/node.toml" LICENSE-APACHE LICENSE-MIT "$stage/$name"
"$here/notices.sh" >"$stage/$name/THIRD-PARTY-NOTICES"
"$here/manual.sh" "$stage/$name"
tar -C "$stage" --owner=0 --group=0 --sort=name -czf "$out/$name.tar.gz" "$name"
echo "$out/$name.tar.gz"

if ! command -v dpkg-shlibdeps >/dev/null; then
    echo "dist: no Debian package, because dpkg-dev is not installed" >&2
    exit 0
fi

root="$stage/root"
install -D -m 755 -t "$root/usr/bin" "$stage/$name/busbar" "$stage/$name/busbar-bench"
install -D -m 644 -t "$root/lib/systemd/system" "$here/busbar.service"
install -D -m 644 -t "$root/etc/busbar" "$here/node.toml"
"$here/manual.sh" "$root/usr/share/doc/busbar"
install -D -m 644 -t "$root/usr/share/doc/busbar/examples" docker/alerts.yml docker/grafana/dashboard.json
cat LICENSE-MIT LICENSE-APACHE "$stage/$name/THIRD-PARTY-NOTICES" >"$root/usr/share/doc/busbar/copyright"
size=$(du -sk "$root" | cut -f 1)
install -D -m 755 -t "$root/DEBIAN" "$here/postinst" "$here/prerm"
echo /etc/busbar/node.toml >"$root/DEBIAN/conffiles"

# dpkg-shlibdeps insists on a control file in its working directory.
install -D -m 644 /dev/null "$stage/debian/control"
# The distribution's libraries come first, because those of a compiler outside it belong to no package.
system="/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)"
libraries=$(cd "$stage" && dpkg-shlibdeps -O "-l$system" root/usr/bin/busbar root/usr/bin/busbar-bench)
cat >"$root/DEBIAN/control" <<END
Package: busbar
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The Busbar project
Section: net
Priority: optional
Installed-Size: $size
Depends: ${libraries#shlibs:Depends=}, passwd
Description: event broker on a Raft-replicated log
 Busbar stores records in partitioned topics and acknowledges each after
 fsync on a quorum. This package has the broker, its command line and the
 load tool busbar-bench.
END
deb="$out/busbar_${version}_$(dpkg --print-architecture).deb"
dpkg-deb --root-owner-group --build "$root" "$deb" >/dev/null
echo "$deb"
