# nfpm configuration for the deb, rpm and Arch Linux packages. The `pack` script stages the source files.
name: smartup
version: ${VERSION}
release: "1"
arch: ${GOARCH}
section: admin
maintainer: The smartup developers
description: |
  Patch the hosts of Kubernetes clusters, and create k3s clusters
  The smartup operator applies operating system updates to the nodes of a
  self-managed cluster, one node at a time. smartup also installs k3s on Linux
  hosts, locally or over SSH, and serves the Kubernetes API at a virtual IP.
license: Apache-2.0
contents:
  - {src: smartup, dst: /usr/bin/smartup}
  # The symlink provides the kubectl plugin `kubectl smartup`.
  - {src: smartup, dst: /usr/bin/kubectl-smartup, type: symlink}
  - {src: share, dst: /usr/share/smartup, type: tree}
  - {src: smart-updates, dst: /usr/share/smart-updates, type: tree}
  - {src: man/*, dst: /usr/share/man/man1/}
  - {src: completions/smartup, dst: /usr/share/bash-completion/completions/smartup}
  - {src: completions/smartup.fish, dst: /usr/share/fish/vendor_completions.d/smartup.fish}
  - {src: completions/_smartup, dst: /usr/share/zsh/vendor-completions/_smartup, packager: deb}
  - {src: completions/_smartup, dst: /usr/share/zsh/site-functions/_smartup, packager: rpm}
  - {src: completions/_smartup, dst: /usr/share/zsh/site-functions/_smartup, packager: archlinux}
  - {src: smartup-apply@.service, dst: /usr/lib/systemd/system/smartup-apply@.service}
  - {src: LICENSE, dst: /usr/share/doc/smartup/copyright, packager: deb}
  - {src: LICENSE, dst: /usr/share/licenses/smartup/LICENSE, packager: rpm, type: license}
  - {src: LICENSE, dst: /usr/share/licenses/smartup/LICENSE, packager: archlinux}
  # rpm removes only the directories that the package owns.
  - {dst: /usr/share/doc/smartup, type: dir, packager: rpm}
  - {dst: /usr/share/licenses/smartup, type: dir, packager: rpm}
  - {src: CHANGELOG.md, dst: /usr/share/doc/smartup/CHANGELOG.md}
# Every version of rpm supports gzip.
rpm: {compression: gzip}
