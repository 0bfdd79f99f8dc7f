"""Records at least 300 real packages as installed in an older version, and downloads their updates."""
import pathlib
import re
import subprocess

import apt

PENDING = 300
SERVER = """apache2 bind9 chrony cloud-init curl dovecot-imapd git haproxy libvirt-daemon-system
    nfs-common openssh-server php-fpm postfix postgresql rsync ruby samba squid sudo vim
    build-essential imagemagick""".split()

subprocess.run(["apt-get", "-qq", "update"], check=True)
subprocess.run(["apt-get", "-qq", "upgrade"], check=True)
apt.apt_pkg.config["APT::Install-Recommends"] = "false"
cache = apt.Cache()
for name in SERVER:
    cache[name].mark_install()
packages = sorted(cache.get_changes())
assert len(packages) >= PENDING, len(packages)

with open("/var/lib/dpkg/status", "a") as status:
    for package in packages:
        record = dict(package.candidate.record, Status="install ok installed")
        record["Version"] += "~"
        # The recorded versions must satisfy each other.
        record["Depends"] = re.sub(r" \(.*?\)", "", record.get("Depends", ""))
        fields = "Package Status Version Architecture Multi-Arch Maintainer Description Depends Provides"
        print(*(f"{key}: {record[key]}\n" for key in fields.split() if record.get(key)), sep="", file=status)

        name = package.fullname if record.get("Multi-Arch") == "same" else package.name
        for suffix in "list", "md5sums":
            pathlib.Path(f"/var/lib/dpkg/info/{name}.{suffix}").touch()

subprocess.run(["apt-get", "-qq", "--download-only", "upgrade"], check=True)
