# Prints the release of the newest kernel in the repositories, followed by the command that installs that kernel.
if command -v apt-get > /dev/null; then
  flavor=$(uname -r | sed -E 's/^[^-]+(-[0-9]+)?-//')
  apt-get -qq update >&2
  release=$(apt-cache pkgnames linux-image- | sed -En "s/^linux-image-([0-9][^-]*(-[0-9]+)?-$flavor)\$/\1/p" | sort -V | tail -n 1)
  echo "${release:?} DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends -o DPkg::Lock::Timeout=300 install linux-image-$release"
else
  release=$(dnf -qy repoquery --queryformat '%{version}-%{release}.%{arch}\n' kernel-core | sort -V | tail -n 1)
  echo "${release:?} dnf -qy install kernel-core-$release"
fi
