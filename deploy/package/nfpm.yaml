# The packages for distributions, as nfpm makes them; `pack` says what is where.
name: smartup
version: ${VERSION}
release: "1"
arch: ${GOARCH}
section: admin
maintainer: The smartup developers
description: |
  Highly available k3s clusters behind a floating address, kept patched.
  smartup makes such a cluster out of Linux hosts, by hand or all at once over
  SSH, and then updates their operating systems, one host after the other.
license: Apache-2.0
contents:
  - {src: smartup, dst: /usr/bin/smartup}
  # kubectl smartup
  - {src: smartup, dst: /usr/bin/kubectl-smartup, type: symlink}
  - {src: share, dst: /usr/share/smartup, type: tree}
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
  # rpm removes no folder that is nobody's
  - {dst: /usr/share/doc/smartup, type: dir, packager: rpm}
  - {dst: /usr/share/licenses/smartup, type: dir, packager: rpm}
  - {src: CHANGELOG.md, dst: /usr/share/doc/smartup/CHANGELOG.md}
# what every rpm since 2009 reads
rpm: {compression: gzip}
