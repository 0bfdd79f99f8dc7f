# Runs in the chroot of the VM's disk, after apt-source.sh. The standard input is an archive with the result of demo/download-fixes.
# Returns the VM to the last point release, and offers both builds of each package, as Debian's archives do.
mkdir /srv/fixes
tar -xC /srv/fixes
apt-get -qq --yes --allow-downgrades -o Dpkg::Options::=--force-confold install /srv/fixes/old/*.deb

add_apt_source /srv/fixes/old Debian
add_apt_source /srv/fixes/new Debian-Security
install -D -m 644 /dev/null /etc/smartup/repositories-provide-fixes
