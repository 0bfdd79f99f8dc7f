#!/bin/bash
# images.sh OUT
#
# Builds the image archive for the lab's pods, because the lab hosts are air-gapped. The only image contains busybox, and also serves as
# the pause image. The script extracts busybox from Debian's package without installing the package.
set -euo pipefail
out=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# Private package lists avoid lock conflicts with other apt processes, and leave this machine's lists unchanged.
mkdir -p lists/partial
apt=(apt-get -qq -o "Dir::State::Lists=$work/lists" -o APT::Sandbox::User=root)
"${apt[@]}" update
"${apt[@]}" download busybox-static
dpkg-deb -x busybox-static_*.deb root

# The image has one layer in the format of `docker save`. The default command sleeps, and handles SIGTERM. A container's first process
# ignores signals without a handler, which would delay each reboot by 90 s.
mkdir -p layer/{bin,sbin,usr/bin,usr/sbin,etc,root,var,home,proc,sys,dev} layer/tmp
chmod 1777 layer/tmp
busybox=$(find root -path '*bin/busybox' -type f)
install "$busybox" layer/bin/busybox
while read -r applet; do
  [ "$applet" = bin/busybox ] || ln -s /bin/busybox "layer/$applet"
done < <("$busybox" --list-full)
printf 'root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n' > layer/etc/passwd
printf 'root:x:0:\nnobody:x:65534:\n' > layer/etc/group

reproducible=(--sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --format=ustar)
tar -c "${reproducible[@]}" -C layer -f layer.tar .
layer=$(sha256sum < layer.tar | cut -d' ' -f1)
mkdir -p "image/$layer"
mv layer.tar "image/$layer/"
path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
printf '{"architecture":"amd64","os":"linux","created":"1970-01-01T00:00:00Z","config":{"Env":["PATH=%s"],"Cmd":["/bin/sh","-c","trap exit TERM INT; sleep 2147483647 & wait"],"WorkingDir":"/"},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]},"history":[{"created":"1970-01-01T00:00:00Z"}]}' \
  "$path" "$layer" > config.json
config=$(sha256sum < config.json | cut -d' ' -f1)
mv config.json "image/$config.json"
printf '[{"Config":"%s.json","RepoTags":["rancher/mirrored-pause:3.10.2","docker.io/library/busybox:test"],"Layers":["%s/layer.tar"]}]' \
  "$config" "$layer" > image/manifest.json
mkdir -p "$out/usr/share/lab"
tar -c "${reproducible[@]}" -C image -f "$out/usr/share/lab/images.tar" "$config.json" "$layer" manifest.json
find "$out" -type d -exec chmod 755 {} +
